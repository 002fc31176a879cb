//! Creates the role and the database that every node has, if they are missing.

use anyhow::{Context as _, Result};

use synapsedb_pg::client::{Client, connect};

use super::{Config, password};

/// Creates the role and the database. Existing objects are left unchanged. Returns the connection that it has used.
///
/// # Errors
/// The server returns an error, or the role is missing and has no verifier.
pub(super) async fn ensure(config: &Config, target: &synapsedb_pg::Config) -> Result<Client> {
    let client = connect(&maintenance(target)).await?;
    if !exists(&client, "SELECT 1 FROM pg_roles WHERE rolname = $1", &config.role).await? {
        let verifier = verifier(config)?;
        let create =
            "SELECT format('CREATE ROLE %I LOGIN CREATEDB PASSWORD %L', $1::text, $2::text)";
        run(&client, create, &config.role, &verifier).await?;
        if config.role == "synapsedb" {
            // "$user" would begin to name the internal schema in a session that is older than a database's adoption.
            client.batch_execute("ALTER ROLE synapsedb SET search_path = public").await?;
        }
        tracing::info!(role = config.role, "created the role");
    }
    if !exists(&client, "SELECT 1 FROM pg_database WHERE datname = $1", &config.database).await? {
        let create = "SELECT format('CREATE DATABASE %I OWNER %I', $1::text, $2::text)";
        run(&client, create, &config.database, &config.role).await?;
        tracing::info!(database = config.database, "created the database");
        // Only the database owner could add pgvector later, and only as a superuser unless the extension is trusted.
        let database = connect(target).await?;
        database.batch_execute(include_str!("add_vector.sql")).await?;
    }
    Ok(client)
}

/// Stores the agent's generated password with one SCRAM iteration. Iterations protect only passwords that can be
/// guessed, and starting the replication of a database takes a dozen logins.
///
/// # Errors
/// The server refuses; the previous verifier then stays valid.
pub(super) async fn reduce_iterations(client: Client, target: &synapsedb_pg::Config) -> Result<()> {
    let generated = target.password.as_deref().filter(|text| password::is_generated(text));
    let Some(password) = generated else { return Ok(()) };
    let is_slow =
        "SELECT 1 FROM pg_authid WHERE rolname = $1 AND rolpassword LIKE 'SCRAM-SHA-256$4096:%'";
    if exists(&client, is_slow, &target.user).await? {
        client.batch_execute("SET synchronous_commit = local; SET lock_timeout = '1s'").await?;
        let verifier = synapsedb_pg::scram::verifier(password, rand::random(), 1);
        let alter = "SELECT format('ALTER ROLE %I PASSWORD %L', $1::text, $2::text)";
        run(&client, alter, &target.user, &verifier).await?;
    }
    Ok(())
}

/// The maintenance database, which exists on every server.
pub(super) fn maintenance(target: &synapsedb_pg::Config) -> synapsedb_pg::Config {
    synapsedb_pg::Config { database: "postgres".to_owned(), ..target.clone() }
}

fn verifier(config: &Config) -> Result<String> {
    let file = config.role_verifier_file.as_ref().with_context(|| {
        format!(
            "role `{}` does not exist; create it, or set postgres.role_verifier_file",
            config.role
        )
    })?;
    let text = std::fs::read_to_string(file).with_context(|| {
        format!("could not read postgres.role_verifier_file {}", file.display())
    })?;
    Ok(text.trim().to_owned())
}

async fn exists(client: &Client, sql: &str, name: &str) -> synapsedb_pg::Result<bool> {
    Ok(client.query_opt(sql, &[&name]).await?.is_some())
}

/// Has the server build a statement with quoted names, and executes that statement.
async fn run(client: &Client, sql: &str, first: &str, second: &str) -> synapsedb_pg::Result<()> {
    let statement: String = client.query_one(sql, &[&first, &second]).await?.get(0);
    Ok(client.batch_execute(&statement).await?)
}
