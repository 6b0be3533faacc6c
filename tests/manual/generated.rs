//! Compares a generated page of `docs/reference/` with the code. The tests of several crates
//! include this file.

#![allow(clippy::disallowed_methods, reason = "the pages are files of the repository")]

/// Fails if the page `name` differs from `body`. With `OCTOPII_WRITE_REFERENCE` set, writes the
/// page instead.
pub(super) fn check(name: &str, source: &str, body: &str) {
    let path = format!("{}/../../docs/reference/{name}", env!("CARGO_MANIFEST_DIR"));
    let page = format!(
        "*This page is generated from {source}, by `just reference`.*\n\n{}\n",
        body.trim()
    );
    if std::env::var_os("OCTOPII_WRITE_REFERENCE").is_some() {
        std::fs::write(&path, &page).unwrap();
    }
    let found = std::fs::read_to_string(&path).unwrap();
    let difference = found.lines().zip(page.lines()).find(|(found, wanted)| found != wanted);
    assert!(found == page, "docs/reference/{name} is stale: run `just reference`. {difference:#?}");
}

/// Formats a table. Leaves out the columns that are empty in all rows.
pub(super) fn table<const N: usize>(titles: [&str; N], rows: &[[String; N]]) -> String {
    let line = |cells: [&str; N]| {
        let used = (0..N).filter(|column| rows.iter().any(|row| !row[*column].is_empty()));
        let cells: Vec<_> =
            used.map(|column| cells[column].replace('|', "\\|").replace('\n', " ")).collect();
        format!("| {} |\n", cells.join(" | "))
    };
    let body: String = rows.iter().map(|row| line(row.each_ref().map(String::as_str))).collect();
    if rows.is_empty() { body } else { format!("{}{}{body}\n", line(titles), line(["---"; N])) }
}
