//! Decodes arbitrary input as a join token or a ticket, as the body of one, as an issued
//! certificate, as a revocation and as the rights of a certificate.
//!
//! No input may cause a panic or a huge allocation. Encoding a decoded value must return the
//! original bytes.
#![no_main]

use libfuzzer_sys::fuzz_target;
use octopii_fuzz::{LimitedAllocator, token};
use octopii_transport::{IssuedCertificate, JoinToken, Revocation, Rights, Ticket};

#[global_allocator]
static ALLOCATOR: LimitedAllocator = LimitedAllocator;

fuzz_target!(|data: &[u8]| {
    let Some((which, data)) = data.split_first() else { return };
    match which % 7 {
        0 => check(&String::from_utf8_lossy(data)),
        // Adds a valid checksum, which random text almost never has.
        1 => check(&token::text(data)),
        2 => {
            if let Ok(certified) = IssuedCertificate::from_bytes(data) {
                assert_eq!(certified.to_bytes(), data);
            }
        }
        4 => check_ticket(&String::from_utf8_lossy(data)),
        5 => check_ticket(&token::ticket(data)),
        6 => {
            let text = String::from_utf8_lossy(data);
            if let Ok(rights) = text.parse::<Rights>() {
                assert_eq!(rights.to_string(), text, "two spellings of one list of rights");
                assert_eq!(rights.is_limited(), !text.is_empty());
                for prefix in rights.prefixes() {
                    assert!(rights.check_keys(prefix, Some(&[prefix, &[0][..]].concat())).is_ok());
                }
            }
        }
        _ => {
            if let Ok(revocation) = Revocation::from_bytes(data) {
                assert_eq!(revocation.to_bytes(), data);
            }
        }
    }
});

fn check_ticket(text: &str) {
    let Ok(ticket) = text.parse::<Ticket>() else { return };
    assert_eq!(ticket.expose(), text.trim().to_lowercase(), "two spellings of one ticket");
    assert!((1..=Ticket::MAX_ADDRESSES).contains(&ticket.addresses().len()));
    // These methods must not panic.
    let _ = (ticket.verifier(), ticket.permits(), format!("{ticket:?}"));
}

fn check(text: &str) {
    let Ok(token) = text.parse::<JoinToken>() else { return };
    assert_eq!(token.expose(), text, "two spellings of one token");
    assert!((1..=JoinToken::MAX_ADDRESSES).contains(&token.addresses().len()));
    // These methods must not panic.
    let _ = (token.verifier(), token.expires(), token.role());
}
