//! Reads an unfinished command line, and the names of hosts in the files of ssh. Expands nothing.
//!
//! `shlex` refuses an open quote, and cannot continue a word within one. Parsers of ssh's files
//! check every setting and key, while completion needs only the names.

/// A command line up to the cursor, without its quotes.
#[derive(Debug, Default)]
pub(crate) struct TypedLine {
    pub(crate) words: Vec<String>,
    /// The beginning of the word at the cursor.
    pub(crate) current: String,
    open_quote: Option<char>,
    ends_with_backslash: bool,
}

impl TypedLine {
    pub(crate) fn parse(text: &str) -> Self {
        let mut line = Self::default();
        let mut is_in_word = false;
        for c in text.chars() {
            let is_literal = line.ends_with_backslash || line.open_quote.is_some();
            if is_literal || !c.is_ascii_whitespace() {
                line.push(c);
                is_in_word = true;
            } else if is_in_word {
                line.words.push(std::mem::take(&mut line.current));
                is_in_word = false;
            }
        }
        line
    }

    fn push(&mut self, c: char) {
        let is_escaped = std::mem::take(&mut self.ends_with_backslash);
        match (self.open_quote, c) {
            (Some('"'), _) if is_escaped && !"\"$`\\".contains(c) => self.current.extend(['\\', c]),
            _ if is_escaped => self.current.push(c),
            (None | Some('"'), '\\') => self.ends_with_backslash = true,
            (None, '\'' | '"') => self.open_quote = Some(c),
            (Some(quote), _) if quote == c => self.open_quote = None,
            _ => self.current.push(c),
        }
    }

    /// Returns the texts to append to the line, so that bash appends one of the `endings` to the
    /// current word.
    pub(crate) fn quote_endings(&self, endings: &[String]) -> Vec<String> {
        // If one were missing, bash could take another one for the only match.
        let all: Option<Vec<_>> = endings.iter().map(|ending| self.quote_ending(ending)).collect();
        let typed = if self.ends_with_backslash { "\\" } else { "" };
        all.iter().flatten().filter_map(|it| it.strip_prefix(typed)).map(Into::into).collect()
    }

    /// Returns `None` if the open quote cannot hold `ending`.
    fn quote_ending(&self, ending: &str) -> Option<String> {
        // readline would take it for the closing quote.
        if self.open_quote.is_some_and(|quote| ending.ends_with(quote)) {
            return None;
        }

        let mut quoted = String::new();
        for c in ending.chars() {
            let is_plain = !c.is_ascii() || c.is_alphanumeric() || "-_./:@%+".contains(c);
            match (self.open_quote, c) {
                (None, _) if !is_plain => quoted.extend(['\\', c]),
                (Some('"'), '"' | '$' | '`' | '\\') => quoted.extend(['\\', c]),
                // These need the quote closed, and readline drops a quote that repeats the open one.
                (Some('"'), '!') | (Some('\''), '\'') => return None,
                _ => quoted.push(c),
            }
        }
        Some(quoted)
    }
}

/// Returns the arguments of all lines with this `keyword` in a configuration file of ssh.
pub(crate) fn arguments_of(keyword: &str, config: &str) -> Vec<String> {
    let mut arguments = Vec::new();
    for line in config.lines() {
        if let Some((first, rest)) = line.trim_start().split_once([' ', '\t', '='])
            && first.eq_ignore_ascii_case(keyword)
        {
            let rest = rest.trim_start_matches([' ', '\t', '=']);
            let words = TypedLine::parse(&format!("{rest} ")).words;
            arguments.extend(words.into_iter().take_while(|word| !word.starts_with('#')));
        }
    }
    arguments
}

/// Returns the names in a file `known_hosts`. Some are hashes, patterns or markers.
pub(crate) fn known_names(known_hosts: &str) -> impl Iterator<Item = &str> {
    let lists = known_hosts.lines().filter_map(|line| line.split_whitespace().next());
    let names = lists.filter(|list| !list.starts_with('#')).flat_map(|list| list.split(','));
    // A host with another port has the form `[name]:port`.
    names.map(|name| name.split_once("]:").map_or(name, |(host, _)| host.trim_start_matches('[')))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shell_reads_each_ending_as_text() {
        let ending = r#"$(touch x) `y` "z" \ ; * {a,b} ~ # ä"#;
        for (typed, closing) in
            [("a", ""), ("'a", "'"), ("\"a", "\""), ("a\\", ""), ("\"a\\", "\"")]
        {
            let quoted = TypedLine::parse(typed).quote_endings(&[ending.into()]).concat();
            let script = format!("printf '<%s>' {typed}{quoted}{closing}");
            let output = std::process::Command::new("sh").args(["-c", &script]).output().unwrap();
            assert_eq!(String::from_utf8(output.stdout).unwrap(), format!("<a{ending}>"));
        }
    }

    #[test]
    fn ending_never_closes_the_open_quote() {
        assert_eq!(TypedLine::parse("a").quote_ending("'!").unwrap(), r"\'\!");
        assert_eq!(TypedLine::parse("a\"").quote_ending("!; reboot"), None);
        assert_eq!(TypedLine::parse("a'").quote_ending("'; reboot"), None);
        assert_eq!(TypedLine::parse("a\"").quote_ending("b\""), None);
    }

    #[test]
    fn ambiguous_name_never_looks_unique() {
        let endings = ["'s".to_owned(), "-old".to_owned()];
        assert_eq!(TypedLine::parse("'report").quote_endings(&endings), [""; 0]);
        assert_eq!(TypedLine::parse("report\\").quote_endings(&endings), ["'s"]);
    }

    #[test]
    fn hosts_are_read_as_people_write_them() {
        let config = "Host a b # c\r\n  HostName no\n\thost=d\nHOST = \"e\"\n#Host no\n";
        assert_eq!(arguments_of("Host", config), ["a", "b", "d", "e"]);
        let known = "a,10.0.0.1 ssh-ed25519 KEY\n\n#no,never\n[b]:2222 ssh-rsa KEY";
        assert_eq!(Vec::from_iter(known_names(known)), ["a", "10.0.0.1", "b"]);
    }
}
