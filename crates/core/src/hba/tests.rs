//! Tests of the syntax, the matching and the comparison of rules.
#![allow(clippy::unwrap_used)]

use super::*;

fn rules(text: &str) -> Rules {
    Rules::parse(&[text.to_owned()]).unwrap()
}

fn client<'a>(database: &'a str, role: &'a str, address: &str) -> Client<'a> {
    let address = address.parse().unwrap();
    Client { address, is_tls: false, is_physical_replication: false, database, role }
}

fn admits(text: &str, client: &Client<'_>) -> bool {
    rules(text).decide(client, |group| group == "the staff") == Decision::Admit
}

#[test]
fn the_first_matching_rule_decides() {
    let rules = rules(
        "\u{feff}# TYPE\tDATABASE \"\r\n\r\nhost\tall\tann\tall\treject# why\r\n  \
         host all all \\\r\n 10.0.0.0/8 md5\r\n",
    );
    let decide = |role, address| rules.decide(&client("shop", role, address), |_| false);
    assert_eq!(decide("ann", "10.0.0.1"), Decision::Reject { line: 3 });
    assert_eq!(decide("bob", "10.0.0.1"), Decision::Admit);
    assert_eq!(decide("bob", "11.0.0.0"), Decision::NoMatch);
    assert!(admits("# no rules", &client("shop", "ann", "::1")));
}

#[test]
fn names_match_as_in_postgresql() {
    for (fields, database, role, expected) in [
        ("a,b c, d", "b", "d", true),
        ("a,b c,d", "c", "d", false),
        ("all Ann", "a", "ann", false),
        ("\"all\" all", "a", "ann", false),
        ("\"all\" \"ALL\"", "all", "ALL", true),
        ("\"a, #\"\"b\" größe", "a, #\"b", "größe", true),
        ("sameuser all", "ann", "ann", true),
        ("sameuser all", "the staff", "ann", false),
        ("samerole all", "the staff", "ann", true),
        ("samerole all", "a", "ann", false),
        ("all +\"the staff\"", "a", "ann", true),
        ("all \"+the staff\"", "a", "ann", false),
        ("all +ann", "a", "ann", true),
        ("all +bob", "a", "ann", false),
        ("replication all", "replication", "ann", false),
    ] {
        let rule = format!("host {fields} all scram-sha-256");
        assert_eq!(admits(&rule, &client(database, role, "::1")), expected, "{rule}");
    }
}

#[test]
fn encryption_and_physical_replication_select_rules() {
    let plain = client("a", "ann", "::1");
    let clients = [
        plain,
        Client { is_tls: true, ..plain },
        Client { is_physical_replication: true, ..plain },
    ];
    for (rule, expected) in [
        ("host all all all md5", [true, true, false]),
        ("hostssl all all all md5", [false, true, false]),
        ("hostnossl a,replication all all md5", [true, false, true]),
    ] {
        assert_eq!(clients.map(|client| admits(rule, &client)), expected, "{rule}");
    }
}

#[test]
fn addresses_match_within_their_family() {
    for (range, inside, outside) in [
        ("10.1.2.3/32", "10.1.2.3", "10.1.2.2"),
        ("10.1.2.3/16", "::ffff:10.1.0.0", "10.2.0.0"),
        ("10.1.0.0 255.255.0.0", "10.1.255.255", "10.0.255.255"),
        ("0.0.0.0/0", "255.255.255.255", "::1"),
        ("::/0", "ffff::1", "::ffff:10.0.0.1"),
        ("::1/128", "::1", "0.0.0.1"),
        ("FD00:: ffff::", "fd00:1::", "fd01::"),
        ("::ffff:10.0.0.0/104", "10.9.9.9", "11.0.0.0"),
    ] {
        let rule = format!("host all all {range} md5");
        let admitted = [inside, outside].map(|address| admits(&rule, &client("a", "b", address)));
        assert_eq!(admitted, [true, false], "{range}");
    }
}

#[test]
fn unsupported_rules_are_refused_with_their_line() {
    for (line, reason) in [
        ("local all all md5", "connection type"),
        ("include more.conf", "connection type"),
        ("host,hostssl all all all md5", "multiple values"),
        ("host all all all", "method is missing"),
        ("host all \"ann all md5", "unterminated"),
        ("host @file all all md5", "file or a regular expression"),
        ("host all \"/^a\" all md5", "file or a regular expression"),
        ("host ALL all all reject", "ambiguous"),
        ("host all + all md5", "invalid name"),
        ("host all all samenet md5", "IP address range"),
        ("host all all 010.0.0.1/32 md5", "IP address range"),
        ("host all all 10.0.0.1 md5", "no valid mask"),
        ("host all all 10.0.0.1/33 md5", "no valid mask"),
        ("host all all 10.0.0.1/ md5", "no valid mask"),
        ("host all all 10.0.0.0 0.0.0.255 md5", "no valid mask"),
        ("host all all ::1 255.0.0.0 md5", "no valid mask"),
        ("host all all all trust", "method \"trust\""),
        ("hostssl all all all md5 clientcert=verify-full", "options"),
    ] {
        let entries = ["# one\n# two\n", "", line].map(str::to_owned);
        let error = Rules::parse(&entries).unwrap_err().to_string();
        assert!(
            error.starts_with(&format!("line 4 ({line:?})")) && error.contains(reason),
            "{error}"
        );
    }
}

#[test]
fn stricter_server_rules_are_found() {
    let private = "host all all 10.0.0.0/8 trust;host all all all reject";
    for (server, endpoints, expected) in [
        ("host all ann ::1/128 reject", "", Some(1)),
        ("host all ann ::1/128 reject", "host all ann all reject;host all all all md5", None),
        ("host all ann all reject", "host all ann 0.0.0.0/0 reject;host all all all md5", Some(1)),
        ("host all all all md5;host all ann all reject", "", None),
        (private, "host all all 10.1.0.0/16 md5", None),
        (private, "host all all 10.0.0.0/7 md5", Some(2)),
        ("host all +a all reject", "host all a,b all reject;host all +b all md5", Some(1)),
        ("host all +a all reject", "host all +a all reject;host all +b all md5", None),
        ("host sameuser all all reject", "host a b all md5", None),
        ("host samerole all all reject", "host a b all md5", Some(1)),
        ("host replication all all reject", "host all all all md5", None),
        ("hostnossl all all all reject", "hostssl all all all md5", None),
        ("hostssl all all all md5 clientcert=verify-ca", "", Some(1)),
        ("local all all peer;host all all samenet md5;host all all .example reject", "", Some(3)),
    ] {
        let entries: Vec<_> = server.split(';').map(str::to_owned).collect();
        let found = unenforced(&entries, &rules(&endpoints.replace(';', "\n")), false);
        let lines: Vec<_> = found.iter().map(|rule| rule.line).collect();
        assert_eq!(lines, expected.as_slice(), "{server} | {endpoints}");
    }
    let unencrypted = ["hostnossl all all all reject".to_owned()];
    assert_eq!([false, true].map(|tls| unenforced(&unencrypted, &rules(""), tls).len()), [1, 0]);
}
