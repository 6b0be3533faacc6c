//! The macros of Octopii's crates.
//!
//! `octopii::service!` has the documentation of services. `definition` parses a service and names
//! its mistakes. `generate` writes its module.

mod compile_once;
mod definition;
mod generate;
mod signature;

use proc_macro::TokenStream;

/// Takes the path of the crate `octopii-rpc` as one token, and then the definition of a service.
#[doc(hidden)]
#[proc_macro]
pub fn service(input: TokenStream) -> TokenStream {
    let service = syn::parse_macro_input!(input as definition::Service);
    generate::module(&service).into()
}

/// Compiles the body of an `async fn` in its own crate, instead of in each crate that awaits it.
///
/// An `async fn` is compiled where it is polled, with everything that it awaits, and a `Box::pin`
/// inside it does not prevent that. With this attribute, the function only awaits a plain function,
/// which returns the body as a boxed future. Its signature and its cancel safety stay the same, and
/// each call costs one allocation.
///
/// The future must be `Send`, and the function must not be generic. The result is never `Sync`, so
/// leave the attribute off a public function that only waits for a signal. An associated function
/// without `self` must name `Self` in its result.
#[doc(hidden)]
#[proc_macro_attribute]
pub fn compile_once(_: TokenStream, item: TokenStream) -> TokenStream {
    let function = syn::parse_macro_input!(item as syn::ItemFn);
    compile_once::expand(&function).unwrap_or_else(syn::Error::into_compile_error).into()
}
