//! A macro that defines a service for both sides.

/// Defines a service once: as a trait for the server, and as a typed client.
///
/// The definition becomes a module with these items:
///
/// - `Service`: the trait that an implementation provides.
/// - `register`: adds an implementation to a [`Router`](crate::Router).
/// - `Client`: calls the service at a peer.
///
/// The methods have the names `<service>.<method>`. The request, the response or both can be a `stream`. The
/// client can retry `idempotent` methods. Several arguments form a tuple, which is an array in JSON.
///
/// Doc comments in the definition become those of the trait and the client. `octopii call --list` also prints
/// them.
///
/// ```
/// use octopii_rpc::{Context, Requests, ResponseStream, Router, Status};
/// use futures_util::{StreamExt, stream};
///
/// octopii_rpc::service! {
///     /// A bank with named accounts.
///     pub mod bank = "bank" {
///         /// Returns the balance of an account.
///         idempotent fn balance(account: String) -> u64;
///         /// Moves an amount from one account to another.
///         fn transfer(from: String, to: String, amount: u64) -> ();
///         /// Returns every change of an account.
///         fn watch(account: String) -> stream u64;
///         /// Books payments and returns their number.
///         fn book(payments: stream u64) -> u64;
///         /// Returns the double of each amount.
///         fn double(amounts: stream u64) -> stream u64;
///     }
/// }
///
/// struct Ledger;
///
/// impl bank::Service for Ledger {
///     async fn balance(&self, _: Context, account: String) -> Result<u64, Status> {
///         Ok(account.len() as u64)
///     }
///     async fn transfer(&self, _: Context, _: String, _: String, _: u64) -> Result<(), Status> {
///         Ok(())
///     }
///     async fn watch(&self, _: Context, _: String) -> Result<ResponseStream<u64>, Status> {
///         Ok(stream::iter([Ok(1), Ok(2)]).boxed())
///     }
///     async fn book(&self, _: Context, payments: Requests<u64>) -> Result<u64, Status> {
///         Ok(payments.count().await as u64)
///     }
///     async fn double(&self, _: Context, amounts: Requests<u64>) -> Result<ResponseStream<u64>, Status> {
///         Ok(amounts.map(|amount| Ok(amount? * 2)).boxed())
///     }
/// }
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use std::time::Duration;
/// # use octopii_rpc::{Client, Server, ServerOptions, StreamKind};
/// # use octopii_transport::{ClusterAuthority, Endpoint, EndpointOptions, Executor};
/// # let authority = ClusterAuthority::generate()?;
/// # let executor = Executor::new(tokio::runtime::Handle::current());
/// # let a = Endpoint::bind(&executor, &authority.issue(1)?, EndpointOptions::default())?;
/// # let b = Endpoint::bind(&executor, &authority.issue(2)?, EndpointOptions::default())?;
/// let mut router = Router::new();
/// bank::register(&mut router, Ledger);
/// # let server = Server::spawn(&b, StreamKind::Rpc, router, ServerOptions::default())?;
/// # let rpc = Client::new(&a, StreamKind::Rpc);
///
/// let bank = bank::Client::new(&rpc, b.local_addr(), Duration::from_secs(5));
/// assert_eq!(bank.balance("alice".into()).await?, 5);
/// bank.transfer("alice".into(), "bob".into(), 1).await?;
/// let mut changes = bank.watch("alice".into()).await?;
/// assert_eq!(changes.next().await.transpose()?, Some(1));
/// let mut payments = bank.book().await?;
/// payments.send(&10).await?;
/// assert_eq!(payments.finish().await?, 1);
/// # let (mut amounts, mut doubles) = bank.double().await?;
/// # amounts.send(&4).await?;
/// # assert_eq!(doubles.next().await.transpose()?, Some(8));
/// # Ok(())
/// # }
/// ```
#[macro_export]
macro_rules! service {
    (
        $(#[$meta:meta])*
        $vis:vis mod $module:ident = $name:literal { $($methods:tt)* }
    ) => {
        $crate::service! { @method [$(#[$meta])* $vis mod $module = $name] [] $($methods)* }
    };

    // Converts one method after the other to the parts that depend on its shape. The last rule names them.
    (@method [$($head:tt)*] [$($done:tt)*]
        $(#[doc = $doc:expr])* idempotent fn $($rest:tt)*
    ) => { $crate::service! { @shape [$($head)*] [$($done)*] true ($($doc),*) $($rest)* } };
    (@method [$($head:tt)*] [$($done:tt)*]
        $(#[doc = $doc:expr])* fn $($rest:tt)*
    ) => { $crate::service! { @shape [$($head)*] [$($done)*] false ($($doc),*) $($rest)* } };
    (@shape $head:tt [$($done:tt)*] $idempotent:ident $doc:tt
        $method:ident ($argument:ident : stream $request:ty) -> stream $response:ty; $($rest:tt)*
    ) => {
        $crate::service! { @method $head [$($done)* {
            register_bidirectional bidirectional $idempotent $doc $method (stringify!(($argument: stream $request) -> stream $response))
            ($argument: $request) ($argument: $crate::Requests<$request>) []
            ($response) ($crate::ResponseStream<$response>) (($crate::Sender<$request>, $crate::Responses<$response>))
        }] $($rest)* }
    };
    (@shape $head:tt [$($done:tt)*] $idempotent:ident $doc:tt
        $method:ident ($argument:ident : stream $request:ty) -> $response:ty; $($rest:tt)*
    ) => {
        $crate::service! { @method $head [$($done)* {
            register_client_stream client_stream $idempotent $doc $method (stringify!(($argument: stream $request) -> $response))
            ($argument: $request) ($argument: $crate::Requests<$request>) []
            ($response) ($response) ($crate::Upload<$request, $response>)
        }] $($rest)* }
    };
    (@shape $head:tt [$($done:tt)*] $idempotent:ident $doc:tt
        $method:ident ($($argument:ident : $request:ty),* $(,)?) -> stream $response:ty; $($rest:tt)*
    ) => {
        $crate::service! { @method $head [$($done)* {
            register_server_stream server_stream $idempotent $doc $method (stringify!(($($argument: $request),*) -> stream $response))
            ($($argument: $request),*) ($($argument: $request),*) [($($argument: $request),*)]
            ($response) ($crate::ResponseStream<$response>) ($crate::Responses<$response>)
        }] $($rest)* }
    };
    (@shape $head:tt [$($done:tt)*] $idempotent:ident $doc:tt
        $method:ident ($($argument:ident : $request:ty),* $(,)?) -> $response:ty; $($rest:tt)*
    ) => {
        $crate::service! { @method $head [$($done)* {
            register call $idempotent $doc $method (stringify!(($($argument: $request),*) -> $response))
            ($($argument: $request),*) ($($argument: $request),*) [($($argument: $request),*)]
            ($response) ($response) ($response)
        }] $($rest)* }
    };

    (@method [$(#[$meta:meta])* $vis:vis mod $module:ident = $name:literal]
        [$({
            $register:ident $call:ident $idempotent:ident ($($doc:expr),*) $method:ident ($signature:expr)
            // The arguments: as they are encoded, as the handler takes them, and as the client takes them unless they are a stream.
            ($($argument:ident : $request:ty),*) ($($taken:ident : $taken_type:ty),*) [$(($($sent:ident : $sent_type:ty),*))?]
            // The response: as it is encoded, as the handler returns it, and as the client returns it.
            ($response:ty) ($served:ty) ($received:ty)
        })*]
    ) => {
        $(#[$meta])*
        $vis mod $module {
            #[allow(unused_imports, reason = "the definition may name nothing from outside")]
            use super::*;

            /// Server side of this service. Its methods run like the handlers of a router.
            pub trait Service: Send + Sync + 'static {
                $($(#[doc = $doc])*
                fn $method(&self, context: $crate::Context $(, $taken: $taken_type)*)
                    -> impl ::std::future::Future<Output = Result<$served, $crate::Status>> + Send;)*
            }

            /// Registers an implementation of this service.
            pub fn register<S: Service>(router: &mut $crate::Router, service: S) {
                let service = ::std::sync::Arc::new(service);
                $(
                    let method = concat!($name, ".", stringify!($method));
                    let shared = ::std::sync::Arc::clone(&service);
                    router
                        .$register(method, move |context: $crate::Context, ($($taken),*): ($($taken_type),*)| {
                            let service = ::std::sync::Arc::clone(&shared);
                            async move { service.$method(context $(, $taken)*).await }
                        })
                        .describe(method, $signature, concat!($($doc, "\n"),*), $idempotent)
                        .describe_arguments(method, &[$(stringify!($argument)),*])
                        .verify_requests::<($($request),*)>(method)
                        .describe_response::<$response>(method);
                )*
            }

            /// Client of this service at one peer.
            #[derive(Debug, Clone)]
            pub struct Client {
                rpc: $crate::Client,
                addr: $crate::Address,
                options: $crate::CallOptions,
            }

            impl Client {
                /// Creates a client for the service at `addr`. The options apply to each call. A `Duration`
                /// sets the deadline.
                pub fn new(
                    rpc: &$crate::Client,
                    addr: impl Into<$crate::Address>,
                    options: impl Into<$crate::CallOptions>,
                ) -> Self {
                    Self { rpc: rpc.clone(), addr: addr.into(), options: options.into() }
                }

                /// Returns a client with other options.
                #[must_use]
                pub fn with_options(&self, options: impl Into<$crate::CallOptions>) -> Self {
                    Self::new(&self.rpc, &self.addr, options)
                }

                $($(#[doc = $doc])*
                pub async fn $method(&self $($(, $sent: $sent_type)*)?) -> Result<$received, $crate::Status> {
                    let method = concat!($name, ".", stringify!($method));
                    let rpc = self.rpc.verifying::<$response>();
                    rpc.$call(&self.addr, method, $(&($($sent),*),)? self.options($idempotent)).await
                })*

                #[allow(dead_code, reason = "there may be no methods")]
                fn options(&self, idempotent: bool) -> $crate::CallOptions {
                    let mut options = self.options.clone();
                    options.idempotent |= idempotent;
                    options
                }
            }
        }
    };
}
