//! The signature of a method as text, for `octopii call --list`.

use proc_macro2::{Delimiter, TokenStream, TokenTree};
use quote::ToTokens;
use syn::ext::IdentExt;

use crate::definition::{Message, Method};

/// Returns a text such as `(account: String) -> stream u64`.
pub(crate) fn signature(method: &Method) -> String {
    let arguments =
        method.arguments.iter().map(|it| format!("{}: {}", it.name.unraw(), message(&it.message)));
    format!("({}) -> {}", Vec::from_iter(arguments).join(", "), message(&method.response))
}

fn message(message: &Message) -> String {
    let prefix = if message.is_stream { "stream " } else { "" };
    format!("{prefix}{}", text(message.item.to_token_stream()))
}

/// Writes a type with its usual spaces. The compiler would write `Vec < u8 >`.
fn text(tokens: TokenStream) -> String {
    let mut written = String::new();
    for token in tokens {
        let part = match &token {
            TokenTree::Group(group) => match group.delimiter() {
                Delimiter::Parenthesis => format!("({})", text(group.stream())),
                Delimiter::Bracket => format!("[{}]", text(group.stream())),
                Delimiter::Brace => format!("{{ {} }}", text(group.stream())),
                Delimiter::None => text(group.stream()),
            },
            other => other.to_string(),
        };
        let joins_words =
            written.ends_with(char::is_alphanumeric) && part.starts_with(char::is_alphanumeric);
        if joins_words || written.ends_with([',', ';']) {
            written.push(' ');
        }
        written.push_str(&part);
    }
    written
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_signature_reads_as_it_was_written() {
        let written = "(a: std::vec::Vec<(u8,)>, b: [u8; 4]) -> stream Map<u8, <A as B>::C>";
        assert_eq!(super::signature(&syn::parse_str(&format!("fn a{written};")).unwrap()), written);
    }
}
