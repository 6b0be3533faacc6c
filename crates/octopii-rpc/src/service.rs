//! A macro that defines a service for both sides.

/// Defines a service once: as a trait for the server, and as a typed client.
///
/// The definition becomes a module with these items:
///
/// - `Service`: the trait that an implementation provides.
/// - `register`: adds an implementation to a [`Router`](crate::Router).
/// - `Client`: calls the service at a peer, or at several [`Servers`](crate::Servers).
///
/// The methods have the names `<service>.<method>`. The request, the response or both can be a
/// `stream`. The client can retry `idempotent` methods. Several arguments form a tuple, which is an
/// array in JSON.
///
/// Doc comments in the definition become those of the trait and the client. `octopii call --list`
/// also prints them. Other attributes, such as `cfg` and `deprecated`, apply to both. A method
/// without a return type returns `()`. Callers reach `fn r#move` as `move` and as `r#move`, and its
/// handler sees the latter name.
///
/// # Types that grow
///
/// A struct in a request or a response can gain a field with a default, and an enum can gain a
/// variant. Either side can be upgraded first. A call fails only if it carries the new variant, or
/// the new field with another value, to a side that lacks it.
///
/// A method can also gain arguments of an `Option` type at its end, if the others keep their names.
/// An older server takes the call while they are `None`, and a newer one gets `None` from an older
/// caller. JSON cannot say whether an array is the only argument or several, so an older caller
/// with such a request is refused. So is an object with a key that names an argument.
///
/// In a `pub extensible mod`, an older caller skips such a field of a response instead, unless that
/// would merge two keys of a map or a set. It reads a new variant as the one with
/// `#[serde(other)]`. Leave the word out if callers write responses back, because they would erase
/// the field. The word of the server counts, and that of the caller if the server cannot say.
///
/// If the new variant has content, serde accepts `#[serde(other)]` only in an enum with
/// `#[serde(tag = "…")]` and without `content`.
///
/// Reflection cannot see into flattened structs, and into enums that are tagged, untagged or have
/// `alias` or `other`. Unless the service is extensible, an older caller asks the server about a
/// new field there, which takes a round trip. In a request, give such a field
/// `skip_serializing_if`, or upgrade the servers first.
///
/// In those places, two changes can look like an added field, so do not make them in an extensible
/// service. A renamed `Option` field can arrive as `None`. A new untagged variant with all fields
/// of an older one arrives as that one.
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
    ($($definition:tt)*) => {
        $crate::internal::service! { $crate $($definition)* }
    };
}
