//! Tests of the arguments that a run sends, and of the procedure that receives them.
#![allow(clippy::unwrap_used)]

use expect_test::expect;
use synapsedb_core::change::{Change, OldTuple, Value};
use synapsedb_core::version::VersionVector;

use crate::plan::tests::by_number;
use crate::runs::procedure::TransactionShape;

use super::*;

fn procedure(statements: &[Statement<'_>], plans: &[Plan]) -> Arc<Procedure> {
    let shape = TransactionShape::of(statements, plans).unwrap();
    Arc::new(Procedure::new("apply_1_0", shape, plans))
}

/// An update whose new row has this ID.
fn update(id: &'static str, old: Option<&'static str>) -> Statement<'static> {
    let key = |id: &'static str| vec![Value::Text(id.as_bytes()), Value::Null];
    let new = vec![Value::Text(id.as_bytes()), Value::Text(b"x")];
    let old = old.map(|id| OldTuple::Key(key(id)));
    Statement { plan: 0, change: Change::Update { relation: 7, old, new } }
}

/// Adds a transaction that commits at `at` and has seen all earlier writes.
fn push(run: &mut Run, at: i64, plans: &[Plan], rows: &[Statement<'_>]) -> bool {
    let header = Header {
        commit_lsn: Lsn(at.unsigned_abs()),
        commit_time: Timestamp(at),
        xid: 0,
        vector: VersionVector::new(),
    };
    run.push(&header, Timestamp(at), (rows, plans), 32).unwrap()
}

/// Decodes an array of four-byte or eight-byte integers.
fn numbers(array: &[u8]) -> Vec<Option<i64>> {
    let mut rest = &array[20..];
    let mut numbers = Vec::new();
    while let Some((length, tail)) = rest.split_first_chunk() {
        let length = usize::try_from(i32::from_be_bytes(*length)).ok();
        let (number, tail) = tail.split_at(length.unwrap_or(0));
        let number = match length {
            Some(8) => Some(i64::from_be_bytes(number.try_into().unwrap())),
            Some(_) => Some(i32::from_be_bytes(number.try_into().unwrap()).into()),
            None => None,
        };
        numbers.push(number);
        rest = tail;
    }
    numbers
}

#[test]
fn a_run_writes_only_the_last_change_of_a_row_with_the_bound_of_its_first_writer() {
    let plans = [by_number()];
    let mut run = Run::new(procedure(&[update("1", None)], &plans));
    assert!(push(&mut run, 10, &plans, &[update("1", None), update("2", None)]));
    assert!(push(&mut run, 20, &plans, &[update("1", None)]));
    assert!(push(&mut run, 30, &plans, &[update("3", None), update("1", None)]));
    let [_lsns, times, ends, bounds, counts, ..] = &run.finish()[..] else { unreachable!() };
    assert_eq!(numbers(times), [None, None, Some(30)]);
    assert_eq!(numbers(ends), [2, 3, 5].map(Some));
    let left = Some(i64::MIN);
    assert_eq!(numbers(bounds), [left, Some(10), left, Some(30), Some(10)]);
    assert_eq!(numbers(counts), [2, 2, 3].map(Some));
}

#[test]
fn a_key_change_is_not_grouped() {
    let plans = [by_number()];
    let mut run = Run::new(procedure(&[update("1", None)], &plans));
    assert!(push(&mut run, 10, &plans, &[update("1", None)]));
    assert!(push(&mut run, 20, &plans, &[update("2", Some("1"))]));
    assert!(push(&mut run, 30, &plans, &[update("1", None)]));
    assert!(push(&mut run, 40, &plans, &[update("1", None)]));
    assert!(
        !push(&mut run, 50, &plans, &[update("3", Some("2")), update("4", None)]),
        "rows would be in each other's way"
    );
    assert_eq!(run.transactions, 4);
    let arrays = run.finish();
    assert_eq!(numbers(&arrays[1]), [Some(10), Some(20), None, Some(40)]);
    assert_eq!(numbers(&arrays[2]), [1, 2, 3, 4].map(Some), "nothing is left of the last one");
    assert_eq!(numbers(&arrays[4]), [1, 1, 1, 1].map(Some));
}

#[test]
fn the_procedure_writes_a_group_with_one_statement() {
    let plans = [by_number()];
    let procedure = procedure(&[update("1", None), update("2", None)], &plans);
    let call = procedure.call_sql().replace("[], ", "[],\n");
    expect![[r#"
        call pg_synapsedb.apply_1_0($1::pg_lsn, $2::text, $3::pg_lsn[],
        $4::timestamptz[],
        $5::integer[],
        $6::timestamptz[],
        $7::integer[],
        $8::integer[],
        $9::text[],
        $10::integer[],
        0)"#]]
    .assert_eq(&call);
    let sql = procedure.create_sql(&plans);
    let (from, until) = (sql.find("t1 := ").unwrap(), sql.find("f1 := t1").unwrap());
    let parts = [" from ", " where ", " and ", " or ", "else ", "if ", "get "];
    let statement = parts.iter().fold(sql[from..until].to_owned(), |sql, part| {
        sql.replace(part, &format!("\n{}", part.trim_start()))
    });
    let statement = statement.replace(" \n", "\n");
    expect![[r#"
        t1 := e1[last_];
        if f1 = t1 then update only "public"."t" as t set "id" = v1[f1], "v" = v2[f1]
        where synapsedb.shaped(''"public"."t"''::pg_catalog.regclass, 2)
        and  E''{"signature\\\\"public\\\\".\\\\"t\\\\""}''::pg_synapsedb.plain_table[] is not null
        and t."id" = v3[f1]
        and (pg_catalog.pg_xact_commit_timestamp(t.xmin) <= b1[f1]
        or (pg_catalog.pg_xact_commit_timestamp_origin(t.xmin)).roident = 1) is not false
        and t.xmin <> all (synapsedb.rewriters(''"public"."t"''::pg_catalog.regclass));
        else update only "public"."t" as t set "id" = s.c1, "v" = s.c2
        from (select unnest(b1[f1:t1]), unnest(v1[f1:t1]), unnest(v2[f1:t1]), unnest(v3[f1:t1])) as s(b, c1, c2, c3)
        where synapsedb.shaped(''"public"."t"''::pg_catalog.regclass, 2)
        and  E''{"signature\\\\"public\\\\".\\\\"t\\\\""}''::pg_synapsedb.plain_table[] is not null
        and t."id" = s.c3
        and s.b > ''-infinity''
        and (pg_catalog.pg_xact_commit_timestamp(t.xmin) <= s.b
        or (pg_catalog.pg_xact_commit_timestamp_origin(t.xmin)).roident = 1) is not false
        and t.xmin <> all (synapsedb.rewriters(''"public"."t"''::pg_catalog.regclass)); end if;
        get diagnostics met_ = row_count;
        if met_ <> m1[last_] then raise exception using errcode = ''SY001''; end if;"#]].assert_eq(statement.trim_end());
}
