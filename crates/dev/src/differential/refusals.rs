//! The manual's list of the statements that a database with sharded tables may refuse.

use super::sandbox::Outcome;

const MANUAL: &str = include_str!("../../../../docs/partial-replicas.md");
const SECTION: &str = "Unsupported statements";

/// The SQLSTATE of a refusal.
pub(super) const FEATURE_NOT_SUPPORTED: &str = "0A000";

/// Returns the manual's quotation of the error message, if the response is a documented refusal.
pub(super) fn documented(outcome: &Outcome) -> Option<String> {
    let is_refusal = outcome.sqlstate == FEATURE_NOT_SUPPORTED;
    quotations(MANUAL).find(|quotation| is_refusal && matches(quotation, &outcome.message))
}

fn quotations(manual: &str) -> impl Iterator<Item = String> {
    let section = manual.split("\n## ").find(|section| section.starts_with(SECTION));
    let quoted = section.unwrap_or_default().split('“').filter_map(|text| text.split_once('”'));
    quoted.map(|(text, _)| text.split_whitespace().collect::<Vec<_>>().join(" "))
}

/// Whether the message contains the quotation, in which `…` stands for any text.
fn matches(quotation: &str, message: &str) -> bool {
    quotation.split('…').try_fold(message, |rest, part| Some(rest.split_once(part)?.1)).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_messages_quoted_under_unsupported_statements_match_a_refusal() {
        let manual = format!("“a”\n## {SECTION}\n* Keys (“cannot move …\n  to”)\n## Other\n“b”");
        assert_eq!(quotations(&manual).collect::<Vec<_>>(), ["cannot move … to"]);
        assert!(matches("cannot move … to", "ERROR: cannot move a row to another shard"));
        assert!(!matches("cannot move … to", "ERROR: failed to run: cannot move a row"));
    }

    #[test]
    fn an_undocumented_refusal_matches_no_message_quoted_in_the_manual() {
        let message = "ERROR 0A000: a join is not supported with partially stored tables";
        assert_eq!(quotations(MANUAL).find(|quotation| matches(quotation, message)), None);
    }
}
