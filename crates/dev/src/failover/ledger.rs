//! The banking workload and its checker: every balance must equal what the ledger implies.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, bail};

/// The number of accounts in `tables.sql`. Each starts with a balance of 0.
const ACCOUNTS: i64 = 20;
/// Creates the accounts and the ledger.
pub(crate) const TABLES: &str = include_str!("tables.sql");
/// The query whose output [`wrong_balances`] checks.
pub(crate) const BOOKS: &str = include_str!("books.sql");
const TAG_PREFIX: &str = "operation-";

/// An account whose balance contradicts the ledger.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct WrongBalance {
    account: i64,
    /// `None` if the account's row is missing.
    balance: Option<i64>,
    implied: i64,
}

/// The statements of a transfer: two updates and a ledger row. The last statement returns the sum of all balances.
pub(crate) fn transfer(id: i64) -> String {
    let mixed = (id.wrapping_mul(0x2545_f491_4f6c_dd1d) >> 24).abs();
    let source = mixed % ACCOUNTS;
    let target = (source + 1 + mixed / ACCOUNTS % (ACCOUNTS - 1)) % ACCOUNTS;
    // Amounts vary widely, so that two partial transfers are unlikely to cancel out.
    let amount = 1 + mixed / 1_000 % 999_983;
    // Accounts are locked in ascending order, which prevents deadlocks.
    let updates = BTreeMap::from([(source, -amount), (target, amount)]).into_iter().map(
        |(account, change)| {
            format!("update accounts set balance = balance + {change} where id = {account}; ")
        },
    );
    format!(
        "{}insert into ledger values ({id}, {source}, {target}, {amount}, '{}'); select sum(balance) from accounts",
        updates.collect::<String>(),
        tag(id)
    )
}

/// The text that identifies an operation in the row that it inserts.
pub(crate) fn tag(id: i64) -> String {
    format!("{TAG_PREFIX}{id}")
}

/// The operations whose tags occur in a text.
pub(crate) fn tagged(text: &str) -> BTreeSet<i64> {
    let number = |rest: &str| rest.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok();
    text.split(TAG_PREFIX).skip(1).filter_map(number).collect()
}

/// The accounts whose balances contradict the ledger, from the output of [`BOOKS`] as `psql -At` prints it.
pub(crate) fn wrong_balances(books: &str) -> Result<Vec<WrongBalance>> {
    let mut balances = BTreeMap::<i64, i64>::new();
    let mut implied: BTreeMap<i64, i64> = (0..ACCOUNTS).map(|account| (account, 0)).collect();
    for line in books.lines() {
        match line.split('|').collect::<Vec<_>>()[..] {
            [account, "", balance] => _ = balances.insert(account.parse()?, balance.parse()?),
            [source, target, amount] => {
                let amount: i64 = amount.parse()?;
                *implied.entry(source.parse()?).or_default() -= amount;
                *implied.entry(target.parse()?).or_default() += amount;
            }
            _ => bail!("unexpected row in the books: {line}"),
        }
    }
    let accounts = implied.into_iter().map(|(account, implied)| WrongBalance {
        account,
        balance: balances.get(&account).copied(),
        implied,
    });
    Ok(accounts.filter(|account| account.balance != Some(account.implied)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The accounts that are reported when these balances are not 0 and the ledger has these rows.
    fn reported(balances: &[(i64, i64)], ledger: &str) -> Result<Vec<i64>> {
        let balances = BTreeMap::from_iter(balances.iter().copied());
        let rows = (0..ACCOUNTS).map(|id| format!("{id}||{}", balances.get(&id).unwrap_or(&0)));
        let books = format!("{}\n{ledger}", rows.collect::<Vec<_>>().join("\n"));
        Ok(wrong_balances(&books)?.iter().map(|wrong| wrong.account).collect())
    }

    #[test]
    fn every_part_of_a_transfer_is_required() -> Result<()> {
        assert_eq!(reported(&[(1, -25), (2, 30), (3, -5)], "1|2|30\n3|1|5")?, [0; 0]);
        // The sum of all balances is right in the first two cases.
        assert_eq!(reported(&[], "1|2|30")?, [1, 2]);
        assert_eq!(reported(&[(1, -30), (2, 30)], "")?, [1, 2]);
        assert_eq!(reported(&[(1, -30)], "1|2|30")?, [2]);
        assert_eq!(wrong_balances("")?.len(), 20);
        assert!(wrong_balances("ERROR").is_err());
        Ok(())
    }

    #[test]
    fn transfers_use_two_accounts_and_carry_their_tag() {
        let mut used = BTreeSet::new();
        for id in (0..400).map(|n| 4 * n + 1) {
            let sql = transfer(id);
            let accounts =
                sql.split("where id = ").skip(1).filter_map(|rest| rest.split(';').next());
            let accounts: BTreeSet<_> = accounts.map(str::to_owned).collect();
            assert_eq!(accounts.len(), 2, "{sql}");
            assert_eq!(tagged(&sql), [id].into());
            used.extend(accounts);
        }
        assert_eq!(used.len(), 20);
    }
}
