//! The tables of `octopii release status`, `list` and `verify`.

use octopii::release::{Finding, Follower, Release, Version};
use serde_json::json;

use crate::exit::{Failure, one_line};
use crate::output::{Output, bytes, counted, relative_time};

pub(super) fn show(output: Output, release: &Release) {
    output.object(&json!(release));
    output.line(format_args!("{}: {}", release.name(), summary(release)));
    let versions = release.versions().iter().rev();
    let rows = versions.clone().map(|it| {
        let holders: Vec<_> = it.holders().iter().map(ToString::to_string).collect();
        let holders = if holders.is_empty() { "none".to_owned() } else { holders.join(",") };
        let state = state(release, it).to_owned();
        let created = relative_time(it.created());
        [it.version().to_string(), state, it.files().to_string(), bytes(it.bytes()), created, holders]
    });
    print_table(output, ["VERSION", "STATE", "FILES", "SIZE", "CREATED", "HOLDERS"], rows.collect());
    for (version, (node, error)) in
        versions.flat_map(|it| it.errors().iter().map(|error| (it.version(), error)))
    {
        output.line(format_args!("node {node} lacks version {version}: {}", one_line(error)));
    }
    let row = |it: &Follower| {
        let state = match (it.error(), it.staged()) {
            (Some(error), _) => one_line(error),
            _ if it.current() != release.current() => "is behind".to_owned(),
            _ if it.current().is_some() && !it.ready() => "runs its command".to_owned(),
            (None, Some(staged)) => format!("ok, has checked {staged}"),
            (None, None) => "ok".to_owned(),
        };
        [one_line(it.label()), it.current().map_or("-".to_owned(), |version| version.to_string()), state]
    };
    print_table(output, ["FOLLOWER", "VERSION", "STATE"], release.followers().iter().map(row).collect());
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
        output.result(format_args!("version {} on node {}: {verdict}", it.version(), it.node()), &json!(it));
    }
    match findings.iter().filter(|it| it.error().is_some()).count() {
        0 => Ok(()),
        bad => Err(Failure::failed(format!(
            "{bad} of {} copies are not intact. Running members replace theirs if an intact one exists: `octopii release status \
             {name}` shows the result",
            findings.len()
        ))),
    }
}

fn summary(release: &Release) -> String {
    let committed = || release.versions().iter().filter(|it| it.committed());
    let mut parts =
        vec![release.current().map_or("no current version".to_owned(), |it| format!("version {it}"))];
    parts.extend(release.staged().map(|staged| format!("{staged} is staged")));
    parts.push(format!("{} kept", counted(committed().count() as u64, "version")));
    for (is_open, words) in [(true, "the members are looking for"), (false, "no member holds")] {
        let lost = committed().filter(|it| it.holders().is_empty() && it.errors().is_empty() == is_open);
        let lost: Vec<_> = lost.map(|it| it.version().to_string()).collect();
        parts.extend((!lost.is_empty()).then(|| format!("{words} {}", lost.join(" or "))));
    }
    parts.join(", ")
}

fn state(release: &Release, version: &Version) -> &'static str {
    let roles =
        [(release.current(), "current"), (release.staged(), "staged"), (release.previous(), "previous")];
    let role = roles.into_iter().find(|(number, _)| *number == Some(version.version()));
    role.map_or(if version.committed() { "kept" } else { "uploading" }, |(_, role)| role)
}

fn print_table<const N: usize>(output: Output, head: [&str; N], rows: Vec<[String; N]>) {
    if rows.is_empty() {
        return;
    }
    let rows: Vec<_> = [head.map(str::to_owned)].into_iter().chain(rows).collect();
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0);
    let widths: [_; N] = std::array::from_fn(width);
    output.line("");
    for row in &rows {
        let cells: Vec<_> = row.iter().zip(widths).map(|(cell, width)| format!("{cell:width$}")).collect();
        output.line(cells.join("  ").trim_end());
    }
}
