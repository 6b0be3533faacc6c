//! A message of the compiler for a habit that `service!` cannot recognize by itself.

/// An error type in the response of a method. Its only purpose is the message of the compiler.
#[diagnostic::on_unimplemented(
    message = "write `-> T` in `service!`, not `-> Result<T, {Self}>`",
    label = "every method can fail with a `Status`, so its definition names only the response",
    note = "the methods of `Service` and of the client still return `Result<T, Status>`"
)]
pub trait ErrorInResponse {}

#[diagnostic::do_not_recommend]
impl<T: serde::Serialize> ErrorInResponse for T {}

/// Compiles only if `E` can be a part of a response.
pub fn check_error<E: ErrorInResponse>() {}
