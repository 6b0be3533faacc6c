//! Writes the module of a service.
//!
//! The module imports all names of its parent, and any of them can hide a name of the prelude.
//! Generated code therefore uses whole paths. Its variables have a span of their own, so that an
//! argument can have the same name.

use proc_macro2::{Group, Span, TokenStream, TokenTree};
use quote::{ToTokens, quote, quote_spanned};
use syn::Visibility;
use syn::ext::IdentExt;

use crate::definition::{Message, Method, Service};
use crate::signature::signature;

pub(crate) fn module(service: &Service) -> TokenStream {
    let Service { rpc, attributes, visibility, module, methods, .. } = service;
    let declarations = methods.iter().map(|method| declaration(service, method));
    let registrations = methods.iter().map(|method| registration(service, method));
    let calls = methods.iter().map(|method| call(service, method));
    let trait_visibility = from_inside(visibility);
    quote_spanned! { Span::mixed_site() =>
        #(#attributes)*
        #visibility mod #module {
            #[allow(unused_imports, reason = "the definition may name nothing from outside")]
            use super::*;

            /// Server side of this service. Its methods run like the handlers of a router.
            #trait_visibility trait Service: ::core::marker::Send + ::core::marker::Sync + 'static {
                #(#declarations)*
            }

            /// Registers an implementation of this service.
            #[allow(deprecated, reason = "a server still answers a deprecated method")]
            pub fn register<ImplementedService: Service>(router: &mut #rpc::Router, service: ImplementedService) {
                let service = ::std::sync::Arc::new(service);
                #(#registrations)*
            }

            /// Client of this service, for one server or several.
            #[derive(::core::fmt::Debug, ::core::clone::Clone)]
            pub struct Client {
                rpc: #rpc::Client,
                servers: #rpc::Servers,
                options: #rpc::CallOptions,
            }

            impl Client {
                /// Creates a client for the service at an address, or at several `Servers`. The
                /// options apply to each call. A `Duration` sets the deadline.
                pub fn new(
                    rpc: &#rpc::Client,
                    servers: impl ::core::convert::Into<#rpc::Servers>,
                    options: impl ::core::convert::Into<#rpc::CallOptions>,
                ) -> Self {
                    Self { rpc: rpc.clone(), servers: servers.into(), options: options.into() }
                }

                /// Returns a client with other options.
                #[must_use]
                pub fn with_options(&self, options: impl ::core::convert::Into<#rpc::CallOptions>) -> Self {
                    Self::new(&self.rpc, &self.servers, options)
                }

                #(#calls)*
            }
        }
    }
}

/// Spells the `visibility` of a module for an item inside it. The futures of a trait cannot yield
/// types that are more private than the trait.
fn from_inside(visibility: &Visibility) -> TokenStream {
    match visibility {
        Visibility::Restricted(scope) if scope.path.segments[0].ident != "crate" => {
            let steps = scope.path.segments.iter().filter(|step| step.ident != "self");
            quote!(pub(in super #(:: #steps)*))
        }
        Visibility::Inherited => quote!(pub(super)),
        absolute => absolute.to_token_stream(),
    }
}

/// Returns the method of the trait `Service`.
fn declaration(service: &Service, method: &Method) -> TokenStream {
    let rpc = &service.rpc;
    let Method { attributes, name, arguments, response, .. } = method;
    let names = arguments.iter().map(|argument| &argument.name);
    let types =
        arguments.iter().map(|argument| whole_type(&argument.message, quote!(#rpc::Requests)));
    let response = whole_type(response, quote!(#rpc::ResponseStream));
    quote_spanned! { Span::mixed_site() =>
        #(#attributes)*
        fn #name(&self, context: #rpc::Context #(, #names: #types)*)
            -> impl ::core::future::Future<Output = ::core::result::Result<#response, #rpc::Status>> + ::core::marker::Send;
    }
}

/// Returns the block that adds a method to the router.
fn registration(service: &Service, method: &Method) -> TokenStream {
    let rpc = &service.rpc;
    let Method { attributes, name, arguments, is_idempotent, .. } = method;
    let conditions = attributes.iter().filter(|attribute| attribute.path().is_ident("cfg"));
    let docs = attributes.iter().filter(|attribute| attribute.path().is_ident("doc"));
    let docs = docs.filter_map(|doc| Some(&doc.meta.require_name_value().ok()?.value));
    let register = match (method.streams_requests(), method.response.is_stream) {
        (false, false) => quote!(register),
        (false, true) => quote!(register_server_stream),
        (true, false) => quote!(register_client_stream),
        (true, true) => quote!(register_bidirectional),
    };
    let names = Vec::from_iter(arguments.iter().map(|argument| &argument.name));
    let shown_names = names.iter().map(|name| name.unraw().to_string());
    let pattern = tuple(&names);
    let taken = tuple(
        arguments.iter().map(|argument| whole_type(&argument.message, quote!(#rpc::Requests))),
    );
    let full_name = full_name(service, method);
    let signature = signature(method);
    let status = method.response.wrapped_status().into_iter();
    let types = method_types(service, method);
    quote_spanned! { Span::mixed_site() =>
        #(#conditions)*
        {
            #(#rpc::internal::check_error::<#status>();)*
            let shared = ::std::sync::Arc::clone(&service);
            router
                .#register(#full_name, move |context: #rpc::Context, #pattern: #taken| {
                    let service = ::std::sync::Arc::clone(&shared);
                    async move { Service::#name(&*service, context #(, #names)*).await }
                })
                .describe(#full_name, #signature, ::core::concat!(#(#docs, "\n"),*), #is_idempotent)
                .describe_arguments(#full_name, &[#(#shown_names),*])
                .declare_types(#full_name, #types);
        }
    }
}

/// Returns the method of the `Client`.
fn call(service: &Service, method: &Method) -> TokenStream {
    let rpc = &service.rpc;
    let Method { attributes, name, is_idempotent, .. } = method;
    let request = request_type(method);
    let response = item_type(&method.response);
    let (call, output) = match (method.streams_requests(), method.response.is_stream) {
        (false, false) => (quote!(call), response),
        (false, true) => (quote!(server_stream), quote!(#rpc::Responses<#response>)),
        (true, false) => (quote!(client_stream), quote!(#rpc::Upload<#request, #response>)),
        (true, true) => {
            (quote!(bidirectional), quote!((#rpc::Sender<#request>, #rpc::Responses<#response>)))
        }
    };
    let arguments = method.arguments.iter().filter(|argument| !argument.message.is_stream);
    let names = Vec::from_iter(arguments.clone().map(|argument| &argument.name));
    let argument_types = arguments.map(|argument| item_type(&argument.message));
    let value = tuple(&names);
    let sent = (!method.streams_requests()).then(|| quote!(&#value,));
    let full_name = full_name(service, method);
    let types = method_types(service, method);
    quote_spanned! { Span::mixed_site() =>
        #(#attributes)*
        pub async fn #name(&self #(, #names: #argument_types)*) -> ::core::result::Result<#output, #rpc::Status> {
            let mut options = self.options.clone();
            options.idempotent |= #is_idempotent;
            self.rpc.declaring(#types).#call(&self.servers, #full_name, #sent options).await
        }
    }
}

/// Returns the name on the wire. It keeps the `r#` of a raw identifier, because servers of 0.1.6
/// know only that form.
fn full_name(service: &Service, method: &Method) -> TokenStream {
    let service = &service.name;
    let method = method.name.to_string();
    quote!(::core::concat!(#service, ".", #method))
}

fn method_types(service: &Service, method: &Method) -> TokenStream {
    let Service { rpc, is_extensible, .. } = service;
    let request = request_type(method);
    let response = item_type(&method.response);
    let names = method.arguments.iter().map(|argument| argument.name.unraw().to_string());
    quote!(const { &#rpc::internal::MethodTypes::of::<#request, #response>(&[#(#names),*], #is_extensible) })
}

fn request_type(method: &Method) -> TokenStream {
    tuple(method.arguments.iter().map(|argument| item_type(&argument.message)))
}

/// Returns the only part, or a tuple of all.
fn tuple(parts: impl IntoIterator<Item: ToTokens>) -> TokenStream {
    match Vec::from_iter(parts).as_slice() {
        [only] => only.to_token_stream(),
        all => quote!((#(#all),*)),
    }
}

/// Returns the type of a message, inside the type `stream` if it is a stream.
fn whole_type(message: &Message, stream: TokenStream) -> TokenStream {
    let item = item_type(message);
    if message.is_stream { quote!(#stream<#item>) } else { item }
}

fn item_type(message: &Message) -> TokenStream {
    refer_to_parent(message.item.to_token_stream())
}

/// Lets `Client` and `Service` in a type mean the items of the author, which the generated ones
/// would hide.
fn refer_to_parent(tokens: TokenStream) -> TokenStream {
    let mut changed = TokenStream::new();
    let mut is_inside_path = false;
    for token in tokens {
        match &token {
            TokenTree::Ident(name)
                if !is_inside_path && (name == "Client" || name == "Service") =>
            {
                changed.extend(quote!(super::#name));
            }
            TokenTree::Group(group) => {
                let mut inner = Group::new(group.delimiter(), refer_to_parent(group.stream()));
                inner.set_span(group.span());
                inner.to_tokens(&mut changed);
            }
            other => other.to_tokens(&mut changed),
        }
        is_inside_path = matches!(&token, TokenTree::Punct(mark) if mark.as_char() == ':');
    }
    changed
}
