//! A client that runs the five transactions of TPC-C in their standard mix, without think times.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context as _, Result};
use rand::prelude::*;
use tokio_postgres::Statement;
use tokio_postgres::types::ToSql;

use crate::client::{Server, Session};

pub(super) const ITEMS: i32 = 200;
pub(super) const DISTRICTS: i32 = 10;
/// The number of customers per district.
pub(super) const CUSTOMERS: i32 = 10;
const ATTEMPTS_MAX: usize = 100;

/// The results of all terminals.
#[derive(Default)]
pub(super) struct Counts {
    pub(super) completed: AtomicU64,
    pub(super) retries: AtomicU64,
    pub(super) orders: AtomicU64,
    pub(super) payments: AtomicU64,
}

/// See the [module](self).
pub(super) struct Terminal {
    session: Session,
    statements: BTreeMap<&'static str, Statement>,
    warehouses: Vec<i32>,
    /// Whether 1% of the order lines and 15% of the payments use a second warehouse, as in TPC-C.
    has_remote: bool,
}

impl Terminal {
    pub(super) async fn connect(
        endpoint: &Server,
        warehouses: Vec<i32>,
        has_remote: bool,
    ) -> Result<Self> {
        let (session, mut statements) = (endpoint.try_session().await?, BTreeMap::new());
        for (name, sql) in
            include_str!("statements.sql").split("\n-- ").filter_map(|it| it.split_once('\n'))
        {
            statements.insert(name, session.prepare(sql).await.context(name)?);
        }
        Ok(Self { session, statements, warehouses, has_remote })
    }

    /// Runs the transaction that `seed` determines, and repeats it after a serialization failure or a deadlock.
    pub(super) async fn run(&self, seed: u64, counts: &Counts) -> Result<()> {
        let mut attempts = 1;
        while let Err(error) = self.attempt(&mut StdRng::seed_from_u64(seed), counts).await {
            let code = error.downcast_ref().and_then(tokio_postgres::Error::code);
            if attempts == ATTEMPTS_MAX
                || !code.is_some_and(|code| matches!(code.code(), "40001" | "40P01"))
            {
                return Err(error);
            }
            self.session.batch_execute("rollback").await?;
            counts.retries.fetch_add(1, Ordering::Relaxed);
            attempts += 1;
        }
        counts.completed.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    async fn attempt(&self, rng: &mut StdRng, counts: &Counts) -> Result<()> {
        let (w, d, kind) =
            (self.warehouse(rng), rng.random_range(1..=DISTRICTS), rng.random_range(0..100));
        self.session.batch_execute("begin").await?;
        let counter = match kind {
            0..45 => self.new_order(rng, w, d).await.map(|()| Some(&counts.orders)),
            45..88 => self.payment(rng, w, d).await.map(|()| Some(&counts.payments)),
            88..92 => self.order_status(rng, w, d).await.map(|()| None),
            92..96 => self.delivery(w, rng.random_range(1..=10)).await.map(|()| None),
            _ => self.stock_level(w, d, rng.random_range(10..=20)).await.map(|()| None),
        }?;
        if kind < 45 && rng.random_bool(0.01) {
            return Ok(self.session.batch_execute("rollback").await?);
        }
        self.session.batch_execute("commit").await?;
        if let Some(counter) = counter {
            counter.fetch_add(1, Ordering::Relaxed);
        }
        Ok(())
    }

    async fn new_order(&self, rng: &mut StdRng, w: i32, d: i32) -> Result<()> {
        let (c, count) = (rng.random_range(1..=CUSTOMERS), rng.random_range(5..=15));
        let line = |_| {
            (
                self.second_warehouse(rng, w, 0.01),
                rng.random_range(1..=ITEMS),
                rng.random_range(1..=10),
            )
        };
        let mut lines: Vec<(i32, i32, i32)> = (0..count).map(line).collect();
        // All orders lock the stock in the same order.
        lines.sort_unstable();
        let o = self.value("next_order", &[w, d]).await?;
        self.value("tax", &[w]).await?;
        self.value("customer", &[w, d, c]).await?;
        self.column("insert_order", &[w, d, o, c, count]).await?;
        self.column("insert_new_order", &[w, d, o]).await?;
        for (n, (supplier, i, quantity)) in (1..).zip(lines) {
            let amount = quantity * self.value("price", &[i]).await?;
            self.value("take_stock", &[supplier, i, quantity]).await?;
            self.column("insert_line", &[w, d, o, n, i, supplier, quantity, amount]).await?;
        }
        Ok(())
    }

    async fn payment(&self, rng: &mut StdRng, w: i32, d: i32) -> Result<()> {
        let (customer_w, amount) =
            (self.second_warehouse(rng, w, 0.15), rng.random_range(100..=500_000));
        self.column("pay_warehouse", &[w, amount]).await?;
        self.column("pay_district", &[w, d, amount]).await?;
        let c = self.customer(rng, customer_w, d).await?;
        self.value("pay_customer", &[customer_w, d, c, amount]).await?;
        self.column("insert_history", &[w, d, customer_w, c, amount]).await.map(drop)
    }

    async fn order_status(&self, rng: &mut StdRng, w: i32, d: i32) -> Result<()> {
        let c = self.customer(rng, w, d).await?;
        self.value("customer", &[w, d, c]).await?;
        for o in self.column("customer_order", &[w, d, c]).await? {
            self.value("lines", &[w, d, o]).await?;
        }
        Ok(())
    }

    async fn delivery(&self, w: i32, carrier: i32) -> Result<()> {
        for d in 1..=DISTRICTS {
            let Some(oldest) = self.column("oldest_new_order", &[w, d]).await?.pop() else {
                continue;
            };
            // A concurrent delivery may have taken the order.
            for o in self.column("delete_new_order", &[w, d, oldest]).await? {
                let c = self.value("deliver_order", &[w, d, o, carrier]).await?;
                let amount = self.column("deliver_lines", &[w, d, o]).await?.iter().sum();
                self.column("charge_customer", &[w, d, c, amount]).await?;
            }
        }
        Ok(())
    }

    async fn stock_level(&self, w: i32, d: i32, threshold: i32) -> Result<()> {
        let last = self.value("last_order", &[w, d]).await?;
        self.value("low_stock", &[w, d, last - 20, threshold]).await.map(drop)
    }

    /// Chooses a customer, in 60% of the cases by name.
    async fn customer(&self, rng: &mut StdRng, w: i32, d: i32) -> Result<i32> {
        let c = rng.random_range(1..=CUSTOMERS);
        if rng.random_bool(0.4) {
            return Ok(c);
        }
        let found = self.column("customers_by_name", &[w, d, c / 3]).await?;
        found.get(found.len() / 2).copied().context("no customer has the name")
    }

    fn warehouse(&self, rng: &mut StdRng) -> i32 {
        self.warehouses[rng.random_range(0..self.warehouses.len())]
    }

    fn second_warehouse(&self, rng: &mut StdRng, home: i32, share: f64) -> i32 {
        if self.has_remote && rng.random_bool(share) { self.warehouse(rng) } else { home }
    }

    async fn column(&self, name: &'static str, values: &[i32]) -> Result<Vec<i32>> {
        let values: Vec<_> = values.iter().map(|value| value as &(dyn ToSql + Sync)).collect();
        let rows = self.session.query(&self.statements[name], &values).await.context(name)?;
        Ok(rows.iter().map(|row| row.get(0)).collect())
    }

    async fn value(&self, name: &'static str, values: &[i32]) -> Result<i32> {
        self.column(name, values)
            .await?
            .pop()
            .with_context(|| format!("{name} found no row for {values:?}"))
    }
}
