//! The attribute `compile_once`, which puts an `async fn` behind a plain function.

use proc_macro2::{Group, TokenStream, TokenTree};
use quote::{ToTokens, format_ident, quote};
use syn::{Error, FnArg, ItemFn, Pat, ReturnType, Signature};

/// Returns three functions: a shell with the signature of `function`, a plain function that boxes
/// the future, and the body.
///
/// The body stays an `async fn` of its own, so it drops its arguments at the same points as before.
pub(crate) fn expand(function: &ItemFn) -> syn::Result<TokenStream> {
    let ItemFn { attrs, vis, sig, block, .. } = function;
    check(sig)?;

    let mut shell = sig.clone();
    let arguments = name_arguments(&mut shell);
    let boxed_name = format_ident!("{}_boxed", sig.ident);
    let boxed_inputs = borrow_for_the_future(shell.inputs.to_token_stream());
    let mut body = sig.clone();
    body.ident = format_ident!("{}_body", sig.ident);
    let body_name = &body.ident;

    let output = match &sig.output {
        ReturnType::Default => quote!(()),
        ReturnType::Type(_, output) => output.to_token_stream(),
    };
    let is_associated = sig.receiver().is_some() || mentions(output.clone(), "Self");
    let owner = is_associated.then(|| quote!(Self::));

    Ok(quote! {
        #(#attrs)*
        #vis #shell {
            #owner #boxed_name(#(#arguments),*).await
        }

        #[inline(never)]
        fn #boxed_name<'future>(#boxed_inputs) -> ::core::pin::Pin<
            ::std::boxed::Box<dyn ::core::future::Future<Output = #output> + Send + 'future>,
        > {
            ::std::boxed::Box::pin(#owner #body_name(#(#arguments),*))
        }

        #body #block
    })
}

fn check(signature: &Signature) -> syn::Result<()> {
    if signature.asyncness.is_none() {
        return Err(Error::new_spanned(signature, "`compile_once` is for an `async fn`"));
    }
    if !signature.generics.params.is_empty() || mentions(signature.to_token_stream(), "impl") {
        let message = "each caller compiles a generic function: convert the arguments here, and \
            pass them to a function without generics";
        return Err(Error::new_spanned(signature, message));
    }
    Ok(())
}

/// Replaces the pattern of each parameter by a plain name, and returns the names.
fn name_arguments(signature: &mut Signature) -> Vec<TokenStream> {
    let mut names = Vec::new();
    for (position, input) in signature.inputs.iter_mut().enumerate() {
        match input {
            FnArg::Receiver(receiver) => {
                let name = receiver.self_token;
                let is_borrowed = receiver.to_token_stream().to_string().starts_with('&');
                if !is_borrowed {
                    receiver.mutability = None;
                }
                names.push(quote!(#name));
            }
            FnArg::Typed(parameter) => {
                let name = match &*parameter.pat {
                    Pat::Ident(binding) => binding.ident.clone(),
                    _ => format_ident!("argument_{position}"),
                };
                *parameter.pat = syn::parse_quote!(#name);
                names.push(quote!(#name));
            }
        }
    }
    names
}

/// Writes `'future` for every elided lifetime, so that the boxed future can borrow all arguments.
fn borrow_for_the_future(inputs: TokenStream) -> TokenStream {
    let mut changed = TokenStream::new();
    let mut tokens = inputs.into_iter().peekable();
    while let Some(token) = tokens.next() {
        let next = tokens.peek();
        match token {
            TokenTree::Punct(mark) if mark.as_char() == '&' && !next.is_some_and(is_apostrophe) => {
                changed.extend(quote!(&'future));
            }
            _ if is_apostrophe(&token) && next.is_some_and(|name| is_word(name, "_")) => {
                tokens.next();
                changed.extend(quote!('future));
            }
            TokenTree::Group(group) => {
                let inner = borrow_for_the_future(group.stream());
                Group::new(group.delimiter(), inner).to_tokens(&mut changed);
            }
            other => other.to_tokens(&mut changed),
        }
    }
    changed
}

fn mentions(tokens: TokenStream, word: &str) -> bool {
    tokens.into_iter().any(|token| match token {
        TokenTree::Group(group) => mentions(group.stream(), word),
        other => is_word(&other, word),
    })
}

fn is_word(token: &TokenTree, word: &str) -> bool {
    matches!(token, TokenTree::Ident(name) if name == word)
}

fn is_apostrophe(token: &TokenTree) -> bool {
    matches!(token, TokenTree::Punct(mark) if mark.as_char() == '\'')
}

#[cfg(test)]
mod tests {
    use syn::parse_quote;

    use super::*;

    #[test]
    fn shell_keeps_the_signature_and_only_the_body_keeps_the_patterns() {
        let expanded = expand(&parse_quote! {
            /// Text.
            pub async fn get(mut self, mut key: Option<&str>, Call { id }: Call<'_>, name: &'static str) -> u8 { 1 }
        });
        let expected = quote! {
            /// Text.
            pub async fn get(self, key: Option<&str>, argument_2: Call<'_>, name: &'static str) -> u8 {
                Self::get_boxed(self, key, argument_2, name).await
            }

            #[inline(never)]
            fn get_boxed<'future>(self, key: Option<&'future str>, argument_2: Call<'future>, name: &'static str)
                -> ::core::pin::Pin<::std::boxed::Box<dyn ::core::future::Future<Output = u8> + Send + 'future>,>
            {
                ::std::boxed::Box::pin(Self::get_body(self, key, argument_2, name))
            }

            async fn get_body(mut self, mut key: Option<&str>, Call { id }: Call<'_>, name: &'static str) -> u8 { 1 }
        };
        let unspaced = |tokens: TokenStream| tokens.to_string().replace(' ', "");
        assert_eq!(unspaced(expanded.unwrap()), unspaced(expected));
    }

    #[test]
    fn functions_that_their_callers_would_still_compile_are_refused() {
        let generic: [ItemFn; 2] = [
            parse_quote! { async fn get<K>(key: K) {} },
            parse_quote! { async fn get(key: (u8, impl Into<u64>)) {} },
        ];
        for function in generic {
            assert!(expand(&function).unwrap_err().to_string().contains("without generics"));
        }
    }
}
