//! The settings that the agent's sessions depend on. They are sent in the startup packet, which takes precedence over
//! `ALTER DATABASE … SET` and `ALTER ROLE … SET` and supplies the values that `RESET ALL` restores.

use synapsedb_pg::Config;

/// Applied to every session of the agent. `transaction_timeout` is unknown to servers before version 17, which would
/// reject the connection; `role_settings.sql` sets it for the agent's role instead.
const PINNED: &[(&str, &str)] = &[
    // Identity and name resolution.
    ("role", "none"),
    ("search_path", "pg_catalog, pg_temp"),
    ("row_security", "off"),
    ("local_preload_libraries", ""),
    // Transactions. Commits never wait for other nodes: two agents would wait for each other.
    ("synchronous_commit", "local"),
    ("default_transaction_isolation", "read committed"),
    ("default_transaction_read_only", "off"),
    ("default_transaction_deferrable", "off"),
    ("statement_timeout", "0"),
    ("lock_timeout", "0"),
    ("idle_in_transaction_session_timeout", "0"),
    ("idle_session_timeout", "0"),
    ("exit_on_error", "off"),
    // The meaning of statements.
    ("standard_conforming_strings", "on"),
    ("transform_null_equals", "off"),
    ("array_nulls", "on"),
    ("gin_fuzzy_search_limit", "0"),
    ("default_tablespace", ""),
    ("default_table_access_method", "heap"),
    ("plpgsql.extra_errors", "none"),
    // The text form of values, which must be identical on all nodes.
    ("datestyle", "ISO, MDY"),
    ("intervalstyle", "postgres"),
    ("timezone", "UTC"),
    ("extra_float_digits", "3"),
    ("bytea_output", "hex"),
    ("lc_monetary", "C"),
    ("xmloption", "content"),
    ("quote_all_identifiers", "off"),
    ("client_min_messages", "warning"),
    // With thousands of tables the server would compile catalog queries, for 100 ms each time.
    ("jit", "off"),
];

/// The connection with the settings of every agent session.
pub fn pinned(config: &Config) -> Config {
    with(config, PINNED)
}

/// The connection with further settings, which replace earlier ones of the same name.
pub fn with(config: &Config, settings: &[(&str, &str)]) -> Config {
    let mut config = config.clone();
    for (name, value) in settings {
        config.options.retain(|(earlier, _)| !earlier.eq_ignore_ascii_case(name));
        config.options.push(((*name).to_owned(), (*value).to_owned()));
    }
    config
}
