//! rsync's wildcards. They differ from those of git: `**` matches slashes wherever it stands.

/// A pattern that must match a whole text.
#[derive(Debug)]
pub(super) struct Pattern(Vec<PatternToken>);

#[derive(Debug, PartialEq, Eq)]
enum PatternToken {
    Byte(u8),
    /// `?` or a class, with one bit for each byte that matches.
    Set(Box<[u128; 2]>),
    Star,
    Stars,
}

pub(super) fn has_wildcards(text: &[u8]) -> bool {
    text.iter().any(|byte| b"*?[".contains(byte))
}

impl Pattern {
    /// A pattern with an unfinished class or escape matches nothing, as in rsync.
    pub(super) fn new(mut text: &[u8]) -> Self {
        let mut tokens = Vec::new();
        let is_wild = has_wildcards(text);
        while let Some(&byte) = text.split_off_first() {
            let token = match byte {
                b'*' if tokens
                    .pop_if(|last| matches!(last, PatternToken::Star | PatternToken::Stars))
                    .is_some() =>
                {
                    Some(PatternToken::Stars)
                }
                b'*' => Some(PatternToken::Star),
                b'?' => Some(set(|_| true)),
                b'[' => class(&mut text),
                b'\\' if is_wild => text.split_off_first().copied().map(PatternToken::Byte),
                _ => Some(PatternToken::Byte(byte)),
            };
            let Some(token) = token else { return Self(vec![set(|_| false)]) };
            tokens.push(token);
        }
        Self(tokens)
    }

    pub(super) fn begins_with_stars(&self) -> bool {
        self.0.first() == Some(&PatternToken::Stars)
    }

    /// After a mismatch, only the latest `*` and the latest `**` take more bytes, so no pattern
    /// needs exponential time.
    pub(super) fn matches(&self, text: &[u8]) -> bool {
        let mut token = 0;
        let mut at = 0;
        let mut star = None;
        let mut stars = None;
        loop {
            match (self.0.get(token), text.get(at)) {
                (None, None) => return true,
                (Some(PatternToken::Star), _) => star = Some((token, at)),
                (Some(PatternToken::Stars), _) => {
                    star = None;
                    stars = Some((token, at));
                }
                (Some(PatternToken::Byte(wanted)), Some(byte)) if wanted == byte => at += 1,
                (Some(PatternToken::Set(bits)), Some(byte))
                    if bits[usize::from(byte / 128)] >> (byte % 128) & 1 == 1 =>
                {
                    at += 1;
                }
                _ => {
                    star = star.filter(|(_, end)| text.get(*end).is_some_and(|byte| *byte != b'/'));
                    let latest =
                        star.as_mut().or(stars.as_mut().filter(|(_, end)| *end < text.len()));
                    let Some((wildcard, end)) = latest else { return false };
                    *end += 1;
                    token = *wildcard;
                    at = *end;
                }
            }
            token += 1;
        }
    }
}

fn set(has: impl Fn(u8) -> bool) -> PatternToken {
    let mut bits = [0; 2];
    let members = (0..=u8::MAX).filter(|byte| *byte != b'/' && has(*byte));
    members.for_each(|byte| bits[usize::from(byte / 128)] |= 1 << (byte % 128));
    PatternToken::Set(Box::new(bits))
}

/// Takes the rest of a class such as `[!a-z[:digit:]]` from `text`.
fn class(text: &mut &[u8]) -> Option<PatternToken> {
    let is_negated = matches!(text.first(), Some(b'!' | b'^')) && text.split_off_first().is_some();
    let take = |text: &mut &[u8]| match *text.split_off_first()? {
        b'\\' => text.split_off_first().copied(),
        byte => Some(byte),
    };
    let mut members = [false; 256];
    loop {
        let end =
            text.starts_with(b"[:").then(|| text.iter().position(|byte| *byte == b']')).flatten();
        if let Some(name) = end.and_then(|end| text[2..end].strip_suffix(b":")) {
            let has = named_class(name)?;
            (0..=u8::MAX).filter(has).for_each(|byte| members[usize::from(byte)] = true);
            *text = &text[name.len() + 4..];
        } else {
            let first = take(text)?;
            let is_range = matches!(text, [b'-', last, ..] if *last != b']')
                && text.split_off_first().is_some();
            let last = if is_range { take(text)?.max(first) } else { first };
            members[usize::from(first)..=usize::from(last)].fill(true);
        }
        if let Some(rest) = text.strip_prefix(b"]") {
            *text = rest;
            return Some(set(|byte| members[usize::from(byte)] != is_negated));
        }
    }
}

fn named_class(name: &[u8]) -> Option<fn(&u8) -> bool> {
    Some(match name {
        b"alnum" => u8::is_ascii_alphanumeric,
        b"alpha" => u8::is_ascii_alphabetic,
        b"blank" => |byte| b" \t".contains(byte),
        b"cntrl" => u8::is_ascii_control,
        b"digit" => u8::is_ascii_digit,
        b"graph" => u8::is_ascii_graphic,
        b"lower" => u8::is_ascii_lowercase,
        b"print" => |byte| (b' '..=b'~').contains(byte),
        b"punct" => u8::is_ascii_punctuation,
        b"space" => |byte| b" \t\n\x0b\x0c\r".contains(byte),
        b"upper" => u8::is_ascii_uppercase,
        b"xdigit" => u8::is_ascii_hexdigit,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn classes_and_escapes() {
        for (pattern, matching, other) in [
            ("[a-c]x", "bx", "dx"),
            ("[!a-c]", "d", "/"),
            ("[]-]", "]", "a"),
            ("[[:digit:]_]", "7", "d"),
            ("[[:a]", ":", "b"),
            (r"a\b", r"a\b", "ab"),
            (r"a\b*", "ab", r"a\b"),
            (r"\*", "*", "a"),
            ("{a,b}", "{a,b}", "a"),
        ] {
            let compiled = Pattern::new(pattern.as_bytes());
            assert!(
                compiled.matches(matching.as_bytes()) && !compiled.matches(other.as_bytes()),
                "{pattern}"
            );
        }
        assert!(
            ["[", "[a", "[[:nine:]]"]
                .iter()
                .all(|it| !Pattern::new(it.as_bytes()).matches(it.as_bytes()))
        );
    }

    /// Tries every split, which takes exponential time.
    fn matches_by_definition(pattern: &[u8], text: &[u8]) -> bool {
        let after =
            |rest, most| (0..=most).any(|taken: usize| matches_by_definition(rest, &text[taken..]));
        match pattern {
            [] => text.is_empty(),
            [b'*', b'*', rest @ ..] => after(rest, text.len()),
            [b'*', rest @ ..] => after(rest, text.iter().take_while(|byte| **byte != b'/').count()),
            [first, rest @ ..] => {
                text.first() == Some(first) && matches_by_definition(rest, &text[1..])
            }
        }
    }

    #[test]
    fn stars_match_as_defined() {
        let words = |longest: u32, letters: [u8; 3]| -> Vec<Vec<u8>> {
            let word = |len, n: usize| (0..len).map(|at| letters[n / 3usize.pow(at) % 3]).collect();
            (0..=longest).flat_map(|len| (0..3usize.pow(len)).map(move |n| word(len, n))).collect()
        };
        let texts = words(4, *b"ab/");
        for pattern in words(6, *b"a/*") {
            let compiled = Pattern::new(&pattern);
            for text in &texts {
                assert_eq!(
                    compiled.matches(text),
                    matches_by_definition(&pattern, text),
                    "{pattern:?} {text:?}"
                );
            }
        }
        assert!(!Pattern::new("**a*a".repeat(40).as_bytes()).matches(&[b'a'; 79]));
    }
}
