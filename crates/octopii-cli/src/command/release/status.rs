//! The tables of `octopii release status`, `list` and `verify`.

use octopii::release::{
    Delay, Finding, Follower, Release, RollbackState, Rollout, RolloutState, Version,
};
use serde_json::json;

use crate::exit::{Failure, one_line};
use crate::output::{Output, bytes, counted, relative_time};

pub(super) fn show(output: Output, release: &Release) {
    output.object(&json!(release));
    output.line(format_args!("{}: {}", release.name(), summary(release)));
    if let Some(rollout) = release.rollout() {
        describe_rollout(release, rollout).into_iter().for_each(|line| output.line(line));
    }
    if release.rollback() == Some(RollbackState::Paused) {
        let explanation = RollbackState::explain_pause(release.name());
        output.line(format_args!("the rollback is {explanation}"));
    }
    let versions = release.versions().iter().rev();
    let head = ["VERSION", "STATE", "FILES", "SIZE", "CREATED", "HOLDERS", "PUBLISHER", "NOTE"];
    print_table(output, head, versions.clone().map(|it| version_row(release, it)).collect());
    for (version, (node, error)) in
        versions.flat_map(|it| it.errors().iter().map(|error| (it.version(), error)))
    {
        output.line(format_args!("node {node} is missing version {version}: {}", one_line(error)));
    }
    for (node, size) in release.leftovers() {
        output.line(format_args!("node {node} has {} of leftovers", bytes(*size)));
    }
    let rows = release.followers().iter().map(|it| follower_row(release, it));
    print_table(output, ["FOLLOWER", "VERSION", "STATE"], rows.collect());
}

pub(super) fn list(output: Output, release: &Release) {
    let mut object = json!(release);
    object.as_object_mut().map(|object| object.remove("followers"));
    output.result(format_args!("{}: {}", release.name(), summary(release)), &object);
}

/// Fails if a member lacks an intact copy.
pub(super) fn findings(output: Output, name: &str, findings: &[Finding]) -> Result<(), Failure> {
    for it in findings {
        let verdict = it.error().map_or("intact".to_owned(), one_line);
        output.result(
            format_args!("version {} on node {}: {verdict}", it.version(), it.node()),
            &json!(it),
        );
    }
    match findings.iter().filter(|it| it.error().is_some()).count() {
        0 => Ok(()),
        bad => Err(Failure::failed(format!(
            "{bad} of {} copies are not intact. Running members replace their bad copies if an \
             intact copy exists: `octopii release status {name}` shows the result",
            findings.len()
        ))),
    }
}

fn summary(release: &Release) -> String {
    let committed = || release.versions().iter().filter(|it| it.committed());
    let mut parts = vec![
        release.current().map_or("no current version".to_owned(), |it| format!("version {it}")),
    ];
    parts.extend(release.rollout().and_then(|rollout| match rollout.state() {
        RolloutState::Running => Some(format!("{} is rolling out", rollout.version())),
        RolloutState::Halted => Some(format!("the rollout of {} has halted", rollout.version())),
        _ => release.rollback().map(|state| match state {
            RollbackState::Paused => format!("the rollback of {} is paused", rollout.version()),
            _ => format!("{} is rolling back", rollout.version()),
        }),
    }));
    parts.extend(release.staged().map(|staged| format!("{staged} is staged")));
    parts.push(format!("{} kept", counted(committed().count() as u64, "version")));
    for (is_open, words) in
        [(true, "the members are looking for a copy of"), (false, "no member has a copy of")]
    {
        let lost =
            committed().filter(|it| it.holders().is_empty() && it.errors().is_empty() == is_open);
        let lost: Vec<_> = lost.map(|it| it.version().to_string()).collect();
        parts.extend((!lost.is_empty()).then(|| format!("{words} {}", lost.join(" or "))));
    }
    parts.join(", ")
}

/// Returns the lines about a rollout. The summary has its state while it is open.
fn describe_rollout(release: &Release, rollout: &Rollout) -> Vec<String> {
    let name = release.name();
    let version = rollout.version();
    let followers = release.followers();
    let switched =
        followers.iter().filter(|it| it.current() == Some(version) && it.ready()).count();
    let progress = format!(
        "{switched} of {} followers have switched, {} at a time",
        followers.len(),
        rollout.batch()
    );
    let reason = one_line(rollout.reason().unwrap_or_default());
    match rollout.state() {
        RolloutState::Running => {
            let holds_other_command =
                |it: &Follower| it.delay() == Some(Delay::Command) && it.current() != Some(version);
            let mut lines = vec![progress];
            if followers.iter().any(holds_other_command) {
                let command = rollout.command(name);
                lines.push(format!(
                    "some followers are still running --exec for another version: to stop it, run \
                     `{command} --interrupt`"
                ));
            }
            lines
        }
        RolloutState::Halted => vec![progress, format!("cause: {reason}"), rollout.advice(name)],
        RolloutState::Undone if release.rollback().is_some() => {
            vec![format!("the rollout of {version} is being undone: {reason}")]
        }
        RolloutState::Undone => vec![format!("the rollout of {version} was undone: {reason}")],
        RolloutState::Cancelled => vec![format!("the rollout of {version} was cancelled")],
        _ => Vec::new(),
    }
}

fn version_row(release: &Release, version: &Version) -> [String; 8] {
    let holders: Vec<_> = version.holders().iter().map(ToString::to_string).collect();
    let publisher = match (version.publisher(), version.publisher_node()) {
        (Some(name), Some(node)) => format!("{} (id {node})", one_line(name)),
        (None, Some(node)) => format!("id {node}"),
        (_, None) => "-".to_owned(),
    };
    [
        version.version().to_string(),
        state(release, version).to_owned(),
        version.files().to_string(),
        bytes(version.bytes()),
        relative_time(version.created()),
        if holders.is_empty() { "none".to_owned() } else { holders.join(",") },
        publisher,
        one_line(version.note().unwrap_or_default()),
    ]
}

fn state(release: &Release, version: &Version) -> &'static str {
    let roles = [
        (release.current(), "current"),
        (rolled_out(release), "rollout"),
        (release.staged(), "staged"),
        (release.previous(), "previous"),
        (release.last_good(), "good"),
    ];
    let role = roles.into_iter().find(|(number, _)| *number == Some(version.version()));
    role.map_or(if version.committed() { "kept" } else { "uploading" }, |(_, role)| role)
}

fn follower_row(release: &Release, follower: &Follower) -> [String; 3] {
    let version = follower.current().map_or("-".to_owned(), |version| version.to_string());
    let mut state = follower_state(release, follower);
    if follower.leftovers() > 0 {
        state += &format!(", {} of leftovers", bytes(follower.leftovers()));
    }
    [one_line(follower.label()), version, state]
}

fn follower_state(release: &Release, follower: &Follower) -> String {
    let wanted = rolled_out(release).or(release.current());
    let is_done = follower.current() == wanted && follower.ready();
    if let (None, Some(delay)) = (follower.error(), follower.delay()) {
        let holds_up = if release.rollback().is_some() { "rollback" } else { "rollout" };
        return format!("{delay}, and the {holds_up} waits for it");
    }
    match (follower.error(), follower.staged()) {
        (Some(error), _) => one_line(error),
        _ if release.rollback().is_some() && !is_done => {
            "waits for its turn to roll back".to_owned()
        }
        _ if rolled_out(release).is_some() && !is_done => match follower.current() == wanted {
            true if follower.has_turn() => "runs its command",
            true => "has not completed its command",
            false if follower.has_turn() => "has its turn",
            false => "waits for its turn",
        }
        .to_owned(),
        _ if follower.current() != wanted => "is behind".to_owned(),
        _ if follower.current().is_some() && !follower.ready() => "runs its command".to_owned(),
        (None, Some(staged)) => format!("ok, has checked {staged}"),
        (None, None) => "ok".to_owned(),
    }
}

fn rolled_out(release: &Release) -> Option<u64> {
    release.rollout().filter(|rollout| rollout.is_open()).map(Rollout::version)
}

pub(super) fn print_table<const N: usize>(output: Output, head: [&str; N], rows: Vec<[String; N]>) {
    if rows.is_empty() {
        return;
    }
    let rows: Vec<_> = [head.map(str::to_owned)].into_iter().chain(rows).collect();
    let width =
        |column: usize| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0);
    let widths: [_; N] = std::array::from_fn(width);
    output.line("");
    for row in &rows {
        let cells: Vec<_> =
            row.iter().zip(widths).map(|(cell, width)| format!("{cell:width$}")).collect();
        output.line(cells.join("  ").trim_end());
    }
}
