//! Arranges the grammar's rules into a scenario: transactions, migrations, comparisons and switchovers.

use anyhow::{Context as _, Result};

use super::expansion::Expander;
use super::rules::{Action, Block, Grammar};
use crate::differential::reference::{Expectation, Reference};
use crate::differential::sandbox::{Outcome, transaction_state_after};
use crate::differential::script::{EXTENDED_PREFIX, PLACEMENT_PREFIX, Step};
use crate::sim::Chance;

const SAVEPOINT_PERCENT: u64 = 10;
const ROLLBACK_PERCENT: u64 = 10;
const EXTENDED_PERCENT: u64 = 25;

/// Generates the scenario of a seed, with the plain server's responses.
///
/// # Errors
/// When the grammar is invalid, or the plain server fails.
pub async fn generate(
    grammar: &Grammar,
    reference: &Reference,
    seed: u64,
) -> Result<Vec<Expectation>> {
    let sandbox = reference.sandbox().await?;
    let expander = Expander::new(grammar, sandbox, reference.major_version(), seed).await?;
    let mut scenario = Scenario { grammar, expander, steps: Vec::new() };
    scenario.build().await.with_context(|| format!("could not generate seed {seed}"))?;
    scenario.expander.sandbox.remove().await?;
    Ok(scenario.steps)
}

struct Scenario<'a> {
    grammar: &'a Grammar,
    expander: Expander<'a>,
    steps: Vec<Expectation>,
}

impl Scenario<'_> {
    async fn build(&mut self) -> Result<()> {
        let shape = &self.grammar.scenario;
        self.create_types().await?;
        for group in &shape.opening {
            self.apply_rule(group, None).await?;
        }
        for _ in 0..shape.actions {
            let mut actions =
                shape.weights.iter().map(|(action, weight)| (*weight, *action)).collect();
            let action = draw(self.chance(), &mut actions).context("no action has a weight")?;
            self.perform(action).await?;
        }
        for table in self.expander.tables().await? {
            self.apply_rule("closing", Some(&table)).await?;
        }
        Ok(())
    }

    async fn create_types(&mut self) -> Result<()> {
        let grammar = self.grammar;
        let mut types = grammar.types.iter().map(|entry| (entry.1.weight, entry)).collect();
        for _ in 0..grammar.scenario.types {
            let Some((name, data_type)) = draw(self.chance(), &mut types) else { break };
            let mut exists = true;
            for sql in self.expander.statements(data_type.create.as_slice(), None).await? {
                exists &= self.execute(Some("ddl.create_type"), &sql).await?;
            }
            if exists {
                self.expander.add_type(name);
            }
        }
        Ok(())
    }

    async fn perform(&mut self, action: Action) -> Result<()> {
        let shape = &self.grammar.scenario;
        match action {
            Action::Dml => _ = self.apply_rule("dml", None).await?,
            Action::Ddl => _ = self.apply_rule("ddl", None).await?,
            Action::Setting => _ = self.apply_rule("setting", None).await?,
            Action::Transaction => self.block(&shape.transaction).await?,
            Action::Migration => match self.chance().percent(50) {
                true => self.block(&shape.migration).await?,
                false => self.single_request(&shape.migration).await?,
            },
            Action::Switchover => self.push(Step::Switchover),
        }
        // A rule has failed in its own transaction block.
        if self.expander.sandbox.in_transaction() {
            self.execute(None, "rollback").await?;
        }
        // Later statements can overwrite a difference.
        if matches!(action, Action::Ddl | Action::Migration)
            && self.chance().percent(shape.compare_after_ddl_percent)
        {
            self.push(Step::Compare);
        }
        Ok(())
    }

    /// Adds a transaction block.
    async fn block(&mut self, block: &Block) -> Result<()> {
        let begin = self.expander.chance.one_of(&self.grammar.scenario.begin);
        self.execute(None, begin).await?;
        for _ in 0..self.chance().between(2, block.rules_max + 1) {
            let group = self.chance().one_of(&block.groups);
            if self.chance().percent(SAVEPOINT_PERCENT) {
                self.execute(None, "savepoint s").await?;
                let release = self.apply_rule(group, None).await? && self.chance().percent(50);
                self.execute(None, if release { "release s" } else { "rollback to s" }).await?;
                self.expander.invalidate_catalog();
            } else if !self.apply_rule(group, None).await? {
                self.expander.invalidate_catalog();
                break;
            }
        }
        let commit = !self.chance().percent(ROLLBACK_PERCENT);
        if !self.execute(None, if commit { "commit" } else { "rollback" }).await? || !commit {
            self.expander.invalidate_catalog();
        }
        Ok(())
    }

    /// Adds a migration as one query string or `DO` block. Each statement depends on the effects of the
    /// previous ones, so they are generated in a transaction that is rolled back.
    async fn single_request(&mut self, block: &Block) -> Result<()> {
        let start = self.steps.len();
        let mut statements = Vec::new();
        self.expander.sandbox.execute("begin").await?;
        for _ in 0..self.chance().between(2, block.rules_max + 1) {
            let group = self.chance().one_of(&block.groups);
            let succeeded = self.apply_rule(group, None).await?;
            let steps = self.steps.split_off(start);
            if succeeded || self.chance().percent(ROLLBACK_PERCENT) {
                statements.extend(steps.into_iter().filter_map(|each| match each.step {
                    Step::Sql(sql) => Some(sql.trim_start_matches(EXTENDED_PREFIX).to_owned()),
                    Step::Compare | Step::Switchover => None,
                }));
            }
            if !succeeded {
                break;
            }
        }
        self.expander.sandbox.roll_back().await?;
        self.expander.invalidate_catalog();
        if statements.is_empty() {
            return Ok(());
        }
        if self.chance().percent(60) {
            return self
                .execute(Some("migration.query_string"), &statements.join("; "))
                .await
                .map(drop);
        }
        for sql in &mut statements {
            if returns_rows(sql) || self.chance().percent(30) {
                *sql = format!("execute $sql${sql} $sql$");
            }
        }
        let block = format!("do $do$ begin {}; end $do$", statements.join("; "));
        self.execute(Some("migration.do_block"), &block).await.map(drop)
    }

    /// Adds the statements of an applicable rule up to the first error, and returns whether they succeeded.
    async fn apply_rule(&mut self, group: &str, table: Option<&String>) -> Result<bool> {
        let grammar = self.grammar;
        let rules = grammar.rules.get(group).with_context(|| format!("unknown group {group}"))?;
        let mut rules = rules.iter().map(|entry| (entry.1.weight, entry)).collect();
        while let Some((name, rule)) = draw(self.chance(), &mut rules) {
            let kind = format!("{group}.{name}");
            let statements = self.expander.statements(&rule.sql, table).await;
            let statements = statements.with_context(|| format!("could not expand {kind}"))?;
            if statements.is_empty() {
                continue;
            }
            if matches!(group, "table" | "ddl") {
                self.expander.invalidate_catalog();
            }
            for mut sql in statements {
                let is_control = transaction_state_after(&sql).is_some();
                if !is_control
                    && !sql.contains(';')
                    && !sql.starts_with(PLACEMENT_PREFIX)
                    && (grammar.scenario.binary_results || !returns_rows(&sql))
                    && self.chance().percent(EXTENDED_PERCENT)
                {
                    sql.insert_str(0, EXTENDED_PREFIX);
                }
                if !self.execute((!is_control).then_some(&kind), &sql).await? {
                    return Ok(false);
                }
            }
            break;
        }
        Ok(true)
    }

    async fn execute(&mut self, kind: Option<&str>, sql: &str) -> Result<bool> {
        let outcome = self.expander.sandbox.execute(sql).await?;
        let succeeded = outcome.is_success();
        let (step, kind) = (Step::Sql(sql.to_owned()), kind.map(str::to_owned));
        self.steps.push(Expectation { step, kind, outcome });
        Ok(succeeded)
    }

    fn push(&mut self, step: Step) {
        self.steps.push(Expectation { step, kind: None, outcome: Outcome::default() });
    }

    fn chance(&mut self) -> &mut Chance {
        &mut self.expander.chance
    }
}

fn returns_rows(sql: &str) -> bool {
    sql.starts_with("select") || sql.contains(" returning ")
}

/// Removes and returns an item, with a probability that is proportional to its weight.
pub(crate) fn draw<T>(chance: &mut Chance, items: &mut Vec<(u64, T)>) -> Option<T> {
    let point = chance.below(items.iter().map(|(weight, _)| weight).sum());
    let mut sum = 0;
    let index = items.iter().position(|(weight, _)| {
        sum += weight;
        point < sum
    })?;
    Some(items.swap_remove(index).1)
}
