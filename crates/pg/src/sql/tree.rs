//! Access to a parse tree in JSON form, in which every kind of node can be traversed.

use serde_json::Value;

use crate::quote;

/// The statements of the parser's result.
pub fn of(parsed: &pg_query::protobuf::ParseResult) -> Value {
    serde_json::to_value(&parsed.stmts).expect("a parse tree has no maps with non-string keys")
}

/// The kind and the fields of a node. The kind is empty for any other value.
pub fn open(node: &Value) -> (&str, &Value) {
    let entry = node["node"]
        .as_object()
        .filter(|object| object.len() == 1)
        .and_then(|object| object.iter().next());
    entry.filter(|(kind, _)| *kind != "node").map_or(("", node), |(kind, fields)| (kind, fields))
}

/// The fields of a node of this kind.
pub fn fields<'a>(node: &'a Value, kind: &str) -> Option<&'a Value> {
    node["node"].get(kind)
}

/// The elements of an array or of a `List` node.
pub fn list(value: &Value) -> &[Value] {
    fields(value, "List").map_or(value, |list| &list["items"]).as_array().map_or(&[], Vec::as_slice)
}

/// The value of a string field; empty for any other value.
pub fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// The parts of a qualified name, with an empty one for `*`.
pub fn names(value: &Value) -> Vec<&str> {
    list(value).iter().map(|part| text(&open(part).1["sval"])).collect()
}

/// The name of a built-in function, operator or type; empty if it has another schema.
pub fn built_in(value: &Value) -> &str {
    match names(value)[..] {
        [name] | ["pg_catalog", name] => name,
        _ => "",
    }
}

/// The value of an integer constant.
pub fn integer(node: &Value) -> Option<i64> {
    fields(node, "AConst")?["val"]["Ival"]["ival"].as_i64()
}

/// The offset of a node in its statement, in bytes.
pub fn location(fields: &Value) -> usize {
    fields["location"].as_u64().unwrap_or_default() as usize
}

/// Whether none of these clauses is present.
pub fn lacks(fields: &Value, clauses: &[&str]) -> bool {
    let is_absent = |value: &Value| {
        value.is_null() || *value == false || value.as_array().is_some_and(Vec::is_empty)
    };
    clauses.iter().all(|clause| is_absent(&fields[*clause]))
}

/// The elements of an array, or the values of an object.
pub fn children(value: &Value) -> impl Iterator<Item = &Value> {
    value
        .as_array()
        .into_iter()
        .flatten()
        .chain(value.as_object().into_iter().flat_map(|object| object.values()))
}

/// The fields of all nodes of this kind in a tree.
pub fn find<'a>(tree: &'a Value, kind: &str) -> Vec<&'a Value> {
    let (mut found, mut pending) = (Vec::new(), vec![tree]);
    while let Some(value) = pending.pop() {
        found.extend(value.get(kind));
        pending.extend(children(value));
    }
    found
}

/// The operands of a condition's top-level AND.
pub fn conjuncts(condition: &Value) -> Vec<&Value> {
    let and = pg_query::protobuf::BoolExprType::AndExpr as i32;
    match fields(condition, "BoolExpr").filter(|fields| fields["boolop"] == and) {
        Some(fields) => list(&fields["args"]).iter().flat_map(conjuncts).collect(),
        None => Vec::from_iter((!condition.is_null()).then_some(condition)),
    }
}

/// The value of a field that holds an enumeration.
pub fn variant<T: TryFrom<i32>>(value: &Value) -> Option<T> {
    T::try_from(value.as_i64()? as i32).ok()
}

/// The quoted name of a `RangeVar`.
pub fn relation_sql(relation: &Value) -> String {
    match (text(&relation["schemaname"]), text(&relation["relname"])) {
        ("", name) => quote::ident(name),
        (schema, name) => quote::qualified(schema, name),
    }
}
