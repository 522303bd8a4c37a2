use super::{Deletion, Leads, Phase};

const ALL: [Phase; 12] = [
    Phase::Left,
    Phase::Deleting,
    Phase::Exporting,
    Phase::Outcast,
    Phase::Joining,
    Phase::Uncounted,
    Phase::Halted,
    Phase::Refilling,
    Phase::InConflict,
    Phase::Unverified,
    Phase::InDoubt,
    Phase::Member,
];

/// The row of a phase in the manual's table, without its description.
fn row(phase: Phase) -> String {
    let rights = phase.rights();
    let leads = match rights.leads {
        Leads::Never => "No",
        Leads::AsLastResort => "As a last resort",
        Leads::Yes => "Yes",
    };
    let serves = if rights.serves { "Yes" } else { "No" };
    let deletion = match rights.deletion {
        Deletion::Begun => "Begun",
        Deletion::OnRequest => "On request",
        Deletion::AfterRemoval => "After its removal",
        Deletion::AfterExport => "After its export",
    };
    format!("| `{phase:?}` | {leads} | {serves} | {deletion} |")
}

#[test]
fn the_manual_has_the_table_of_rights() {
    let manual = include_str!("../../../../docs/internals/membership.md");
    for row in ALL.map(row) {
        assert!(manual.contains(&row), "the manual lacks {row}");
    }
}

#[test]
fn a_replica_with_a_log_joins_only_after_its_deletion() {
    for phase in ALL.into_iter().filter(|it| it.may_become(Phase::Joining)) {
        let has_no_log = matches!(phase, Phase::Left | Phase::Deleting | Phase::Joining);
        assert!(has_no_log, "{phase:?}");
    }
}
