//! Text keeps its bytes in every database encoding, and invalid text is an error.

use std::pin::pin;

use bytes::Bytes;
use futures_util::{SinkExt as _, TryStreamExt as _};
use synapsedb_pg::conn::Connection;
use synapsedb_pg::wire::{backend, frontend};
use synapsedb_pg::{Config, client};

use crate::support::{Server, server};

async fn database(server: &Server, name: &str, encoding: &str) -> Config {
    let admin = client::connect(&server.config("postgres")).await.unwrap();
    let create = format!("create database {name} template template0 encoding '{encoding}'");
    admin.batch_execute(&create).await.unwrap();
    Config { exact_text: Some(Default::default()), ..server.config(name) }
}

#[tokio::test]
async fn text_returns_with_the_same_bytes() {
    let server = server();
    for (encoding, known, bytes) in [
        ("SQL_ASCII", "é", "c3a9e9f48fbe9d"),
        ("WIN1252", "€", "80819d"),
        ("LATIN1", "é", "e9819d"),
        ("EUC_JP", "≒", "a2e2adf0f5a1"),
        ("EUC_JIS_2004", "か", "a4aba4f7"),
    ] {
        let config = database(&server, &encoding.to_lowercase(), encoding).await;
        let client = client::connect(&config).await.unwrap();
        let read = format!("select convert_from('\\x{bytes}', '{encoding}')");
        let text: String = client.query_one(&read, &[]).await.unwrap().get(0);
        assert!(text.starts_with(known), "{encoding}: {text}");

        let create = format!("create table t as select '{text}' as \"{text}\"");
        client.batch_execute(&create).await.unwrap();
        let insert =
            "insert into t select unnest($1::text[] || $2::text) where $3::bytea = $4::text::bytea";
        let (raw, digits) = (text.as_bytes(), format!("\\x{}", hex::encode(&text)));
        client.execute(insert, &[&vec![&text], &text, &raw, &digits]).await.unwrap();
        let copied: Vec<Bytes> =
            client.copy_out("copy t to stdout").await.unwrap().try_collect().await.unwrap();
        let mut sink = pin!(client.copy_in("copy t from stdin").await.unwrap());
        sink.send(Bytes::from(copied.concat())).await.unwrap();
        sink.finish().await.unwrap();
        let literal = client.portable_sql(format!("insert into t values ('{text}')"));
        let plain = client::connect(&config.with_server_conversion()).await.unwrap();
        plain.batch_execute(&literal).await.unwrap();

        let stored = format!(
            "select array_agg(v) as \"{text}\", count(*) from t t (v)
            where convert_to(v, getdatabaseencoding()) = '\\x{bytes}' and v = $1"
        );
        let row = client.query_one(&stored, &[&text]).await.unwrap();
        assert_eq!(row.get::<_, Vec<&str>>(text.as_str()), [text.as_str(); 7], "{encoding}");
    }
}

#[tokio::test]
async fn a_pipeline_continues_after_errors() {
    let server = server();
    let config = database(&server, "pipelined", "WIN1252").await;
    let mut connection = Connection::connect(&config, false).await.unwrap();
    let buffer = connection.writer().buffer();
    for batch in [
        &["select $1::text"][..],
        &["nonsense", "select $1::text"],
        &["select '☃'"],
        &["select $1::text"],
    ] {
        for sql in batch {
            frontend::parse(buffer, "", sql, &[]).unwrap();
            frontend::bind_binary(buffer, "", ["€\u{10ff9d}".as_bytes()].into_iter()).unwrap();
            frontend::execute(buffer);
        }
        frontend::sync(buffer);
    }
    frontend::query(buffer, "select 1").unwrap();
    connection.writer().flush().await.unwrap();
    let mut tags = String::new();
    while tags.matches('Z').count() < 5 {
        let (tag, body) = connection.reader().next().await.unwrap();
        tags.push(tag.into());
        if tag == backend::ERROR_RESPONSE && tags.matches('E').count() == 2 {
            assert_eq!(backend::ServerError::parse(&body).sqlstate, "22P05");
        }
    }
    assert_eq!(tags, "12DCZEZEZ12DCZTDCZ");
    assert!(connection.query("set client_encoding = 'UTF8'").await.is_err());
}

#[tokio::test]
async fn invalid_text_in_a_row_is_an_error() {
    let server = server();
    let (_, client) = server.database().await;
    let invalid = r#"(-23)::"char"::bpchar"#;
    for value in [invalid.to_owned(), format!("array[null, {invalid}]")] {
        assert!(client.query(&format!("select 1, {value}"), &[]).await.is_err(), "{value}");
    }
    client
        .query_one("select -1, '\\xe9'::bytea, array[['é', null]], null::text", &[])
        .await
        .unwrap();
}
