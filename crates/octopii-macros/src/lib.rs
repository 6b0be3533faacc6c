//! The implementation of `octopii::service!`, which has the documentation.
//!
//! `definition` parses a service and names its mistakes. `generate` writes its module.

mod definition;
mod generate;
mod signature;

/// Takes the path of the crate `octopii-rpc` as one token, and then the definition of a service.
#[doc(hidden)]
#[proc_macro]
pub fn service(input: proc_macro::TokenStream) -> proc_macro::TokenStream {
    let service = syn::parse_macro_input!(input as definition::Service);
    generate::module(&service).into()
}
