//! Extracts the router's own settings from a startup packet. Servers need only the commit scope, so packets that differ
//! only in the other settings become equal.

use synapsedb_core::ids::NodeId;
use synapsedb_pg::sql::statement::OwnSetting;

use super::router_settings::{SettingError, SettingValue, parse_value};
use crate::config::{Endpoint, ReadRoute};
use crate::servers::baseline::Parameters;
use crate::servers::session_entry::Route;
use crate::servers::settings::COMMIT_SCOPE;
use crate::session::split::classify::Hint;
use crate::wire::messages::Failure;

/// Settings with their values, as given in the packet.
pub(crate) type StartupSettings = Vec<(OwnSetting, String)>;

/// Removes the router's settings from a startup packet.
pub(crate) fn take(parameters: &mut Parameters) -> StartupSettings {
    let mut startup_settings = StartupSettings::new();
    parameters.retain_mut(|(name, value)| match (own(name), name.as_str()) {
        (Some(setting), _) => {
            startup_settings.push((setting, std::mem::take(value)));
            false
        }
        (None, "options") => {
            let before = startup_settings.len();
            let rest = take_from_options(value, &mut startup_settings);
            if startup_settings.len() > before {
                *value = rest;
            }
            !value.is_empty()
        }
        (None, _) => true,
    });
    let scope = startup_settings.iter().rfind(|(setting, _)| *setting == OwnSetting::CommitScope);
    if let Some((_, scope)) = scope {
        default_commit_scope(parameters, scope);
    }
    startup_settings
}

/// Adds the commit scope to the startup parameters, unless they already have one.
pub(crate) fn default_commit_scope(parameters: &mut Vec<(String, String)>, scope: &str) {
    if parameters.iter().all(|(name, _)| name != COMMIT_SCOPE) {
        let scope = if scope.is_empty() { "local".to_owned() } else { scope.to_ascii_lowercase() };
        parameters.push((COMMIT_SCOPE.to_owned(), scope));
    }
}

fn own(name: &str) -> Option<OwnSetting> {
    let mut all = OwnSetting::ALL.into_iter().map(|(_, setting)| setting);
    all.find(|setting| setting.name().eq_ignore_ascii_case(name))
}

/// `options` without the router's settings in the forms `-c name=value`, `-cname=value` and `--name=value`.
fn take_from_options(options: &str, startup_settings: &mut StartupSettings) -> String {
    let mut kept: Vec<&str> = Vec::new();
    let mut words = words(options).into_iter().peekable();
    while let Some(word) = words.next() {
        let assigned = match (word, words.peek()) {
            ("-c", Some(next)) => *next,
            ("-c", None) => "",
            _ => word.strip_prefix("--").or_else(|| word.strip_prefix("-c")).unwrap_or_default(),
        };
        let ours = assigned.split_once('=').and_then(|(name, value)| Some((own(name)?, value)));
        match ours {
            Some((setting, value)) => startup_settings.push((setting, unescaped(value))),
            None => kept.push(word),
        }
        if word == "-c"
            && let Some(next) = words.next()
            && ours.is_none()
        {
            kept.push(next);
        }
    }
    kept.join(" ")
}

/// Splits into words as PostgreSQL does: a backslash escapes the next character.
pub(crate) fn words(options: &str) -> Vec<&str> {
    let (mut words, mut start, mut escaped) = (Vec::new(), None, false);
    for (at, character) in options.char_indices() {
        let ends = character.is_ascii_whitespace() && !escaped;
        escaped = character == '\\' && !escaped;
        match (ends, start) {
            (true, Some(begin)) => {
                words.push(&options[begin..at]);
                start = None;
            }
            (false, None) => start = Some(at),
            (true, None) | (false, Some(_)) => {}
        }
    }
    words.extend(start.map(|begin| &options[begin..]));
    words
}

/// Removes the escaping backslashes.
pub(crate) fn unescaped(value: &str) -> String {
    let (mut out, mut escaped) = (String::with_capacity(value.len()), false);
    for character in value.chars() {
        escaped = character == '\\' && !escaped;
        if !escaped {
            out.push(character);
        }
    }
    out
}

/// Validates all settings.
///
/// # Errors
/// The error for the client.
pub(crate) fn check(startup_settings: &StartupSettings, endpoint: Endpoint) -> Result<(), Failure> {
    let checked = startup_settings.iter().try_for_each(|(setting, value)| {
        parse_hint(*setting, value)?.map_or(Ok(()), |hint| hint.check_at(endpoint))
    });
    checked.map_err(|why| Failure::new("22023", why.to_string(), ""))
}

/// Validates the value of any setting, and returns it if the setting is `synapsedb.route`.
fn parse_hint(setting: OwnSetting, value: &str) -> Result<Option<Hint>, SettingError> {
    let SettingValue::Route(hint) = parse_value(setting, value)? else { return Ok(None) };
    Ok(Some(hint))
}

/// The value of `synapsedb.route`. If the setting occurs twice, the last value applies.
pub(crate) fn hint(startup_settings: &StartupSettings) -> Option<Hint> {
    startup_settings.iter().rev().find_map(|(setting, value)| parse_hint(*setting, value).ok()?)
}

/// The endpoint whose rules route a session. Writes run on the primary, unless the session has declared that they may
/// run on other nodes.
pub(crate) fn policy(
    endpoint: Endpoint,
    read_route: ReadRoute,
    hint: Option<Hint>,
    has_global_scope: bool,
) -> Endpoint {
    match (endpoint, hint) {
        (Endpoint::Write, _) => Endpoint::Write,
        (_, Some(Hint::Any)) | (Endpoint::Read, Some(Hint::Node(_))) => Endpoint::Read,
        (Endpoint::Read, _) if read_route == ReadRoute::Any => Endpoint::Read,
        (Endpoint::Read, None) if has_global_scope => Endpoint::Read,
        (Endpoint::Read | Endpoint::Split, _) => Endpoint::Split,
    }
}

/// Where a session's first dedicated connection goes: to the primary or a reader, or to the node that `synapsedb.route`
/// names. Under the rules of the split endpoint, it starts on a reader if it `may_read` there.
pub(crate) fn place(
    startup_settings: &StartupSettings,
    policy: Endpoint,
    may_read: bool,
) -> (Endpoint, Option<NodeId>) {
    let is_reader = policy == Endpoint::Split && may_read;
    let usual = if is_reader { Endpoint::Read } else { Route::at(policy).to };
    hint(startup_settings).map_or((usual, None), Hint::place)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn taken(options: &str) -> (Vec<(&'static str, String)>, Option<String>) {
        let pair = |name: &str, value: &str| (name.to_owned(), value.to_owned());
        let mut parameters = vec![pair("user", "ada"), pair("options", options)];
        let startup_settings = take(&mut parameters);
        let startup_settings =
            startup_settings.into_iter().map(|(setting, value)| (setting.name(), value)).collect();
        (startup_settings, parameters.get(1).map(|(_, rest)| rest.clone()))
    }

    #[test]
    fn router_settings_are_removed_from_the_startup_packet() {
        let token = "synapsedb.token";
        for (options, found, rest) in [
            ("", &[] as &[(&str, &str)], None),
            ("-c work_mem=4MB  -c  a.b=c\\ d", &[], Some("-c work_mem=4MB  -c  a.b=c\\ d")),
            ("-c synapsedb.token=1=0/5", &[(token, "1=0/5")], None),
            ("-c a=b --SynapseDB.token=1=0/5 -B 5", &[(token, "1=0/5")], Some("-c a=b -B 5")),
            ("-csynapsedb.token=1=0/5 -c a=b", &[(token, "1=0/5")], Some("-c a=b")),
            ("-c synapsedb.token=a\\ \\\\b x", &[(token, "a \\b")], Some("x")),
            ("-c", &[], Some("-c")),
            // Other settings with this prefix belong to the server.
            ("-c synapsedb.durability=quorum", &[], Some("-c synapsedb.durability=quorum")),
        ] {
            let (startup_settings, left) = taken(options);
            let expected: Vec<_> =
                found.iter().map(|(name, value)| (*name, (*value).to_owned())).collect();
            assert_eq!((startup_settings, left.as_deref()), (expected, rest), "{options}");
        }
        let mut parameters = vec![("synapsedb.report_token".to_owned(), "on".to_owned())];
        let startup_settings = take(&mut parameters);
        assert_eq!(startup_settings, [(OwnSetting::ReportToken, "on".to_owned())]);
        assert!(parameters.is_empty() && check(&startup_settings, Endpoint::Read).is_ok());
        for (setting, value, endpoint, is_good) in [
            (OwnSetting::LastRoute, "x", Endpoint::Read, false),
            (OwnSetting::Token, "x", Endpoint::Read, false),
            (OwnSetting::Route, "node 2", Endpoint::Split, true),
            (OwnSetting::Route, "node 2", Endpoint::Write, false),
            (OwnSetting::Route, "fast", Endpoint::Split, false),
        ] {
            let startup_settings = vec![(setting, value.to_owned())];
            assert_eq!(check(&startup_settings, endpoint).is_ok(), is_good, "{value} {endpoint:?}");
        }
    }

    proptest! {
        #[test]
        fn options_without_router_settings_are_unchanged(options in "[-c=a\\\\ .\u{e4}]{0,40}") {
            let (startup_settings, left) = taken(&options);
            prop_assert!(startup_settings.is_empty());
            prop_assert_eq!(left.unwrap_or_default(), options);
        }
    }
}
