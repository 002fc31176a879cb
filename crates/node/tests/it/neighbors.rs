//! A short run of the bad-neighbor soak test.

use synapsedb_dev::neighbors::{self, Options};

use crate::{NOTICED, binary};

#[tokio::test(flavor = "multi_thread")]
async fn ledger_stays_correct_and_available_during_faults_in_other_tables_and_databases() {
    let kinds = ["migration", "dump", "unappliable-row", "lost-rows-on-primary", "switchover"];
    let options = Options {
        events: kinds.len(),
        kinds: kinds.map(str::to_owned).to_vec(),
        databases: vec!["synapsedb".to_owned(), "tenant_a".to_owned()],
        catalog: None,
        step_timeout: NOTICED.as_secs(),
        overloaded: true,
    };
    neighbors::run(binary(), options, 1).await.unwrap();
}
