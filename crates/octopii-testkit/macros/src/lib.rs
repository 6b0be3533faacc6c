//! The attribute `simulated`, which `octopii-testkit` exports.

use proc_macro::TokenStream;
use quote::quote;
use syn::parse::Nothing;
use syn::{ItemFn, parse_macro_input};

/// Turns an `async fn` into a test that runs on virtual time, through `octopii_testkit::simulate`.
#[proc_macro_attribute]
pub fn simulated(arguments: TokenStream, function: TokenStream) -> TokenStream {
    parse_macro_input!(arguments as Nothing);
    let mut function = parse_macro_input!(function as ItemFn);
    let attributes = std::mem::take(&mut function.attrs);
    let name = &function.sig.ident;
    let test = quote! {
        #[test]
        #(#attributes)*
        fn #name() {
            #function
            let path = concat!(module_path!(), "::", stringify!(#name));
            ::octopii_testkit::simulate(path, || Box::pin(#name()));
        }
    };
    test.into()
}
