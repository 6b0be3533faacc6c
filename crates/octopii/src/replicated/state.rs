//! The state of a replicated type, in its newest version or in the previous one.

use std::any::Any;
use std::sync::Arc;

use bytes::Bytes;
use octopii_rpc::{Bincode, Codec, SelfDescribing};

use super::definition::Replicated;
use super::encoding::{decode, encode, encode_bincode};
use super::error::EncodingError;
use super::migration::{CommandConversions, Migration};
use super::schema::{Schema, TypeDescription};

/// Encoding of commands and snapshots.
#[derive(Clone, Copy)]
pub(super) enum ValueEncoding<'a> {
    /// The members have not agreed on types yet.
    Bincode,
    /// Self-describing. Contains the types of the cluster, if they lack a part of this program's.
    Typed(Option<&'a Schema>),
}

/// First byte of a typed reply. The encoded value follows, or the reason why there is none.
const VALUE: u8 = 0;
const NO_VALUE: u8 = 1;

/// Returns the encoded value in a typed reply.
pub(super) fn typed_reply(reply: &[u8]) -> Result<&[u8], EncodingError> {
    match reply.split_first() {
        Some((&VALUE, value)) => Ok(value),
        Some((_, reason)) => {
            Err(EncodingError::ReplyWithoutValue(String::from_utf8_lossy(reason).into_owned()))
        }
        None => Err(EncodingError::EmptyReply),
    }
}

/// A state of one version, in a program with the newest version `T`. Methods without a use for the
/// state are the codec of that version.
pub(super) trait VersionedState<T>: Send + Sync {
    fn schema(&self) -> &Schema;

    /// Returns a copy that shares its memory until the next command.
    fn share(&self) -> Box<dyn VersionedState<T>>;

    /// Returns the state in the newest version.
    fn newest(&self) -> Arc<T>;

    /// Returns a state of this version. Only the newest version accepts one.
    fn with(&self, state: Arc<T>) -> Option<Box<dyn VersionedState<T>>>;

    /// Applies a command, and returns its reply in `reply_form`. After an error, nothing has
    /// changed.
    fn apply(
        &mut self,
        command: &[u8],
        is_typed: bool,
        reply_form: ValueEncoding<'_>,
    ) -> Result<Bytes, EncodingError>;

    /// Checks that [`apply`](Self::apply) would accept a command.
    fn check(&self, command: &[u8], is_typed: bool) -> Result<(), EncodingError>;

    /// Converts a command of this version from bincode.
    fn convert(&self, command: &[u8], form: ValueEncoding<'_>) -> Result<Vec<u8>, EncodingError>;

    /// Converts a self-describing command of this version, which can have newer parts.
    fn admit(&self, command: &[u8], form: ValueEncoding<'_>) -> Result<Vec<u8>, EncodingError>;

    /// Encodes a command of the newest version for this one.
    fn encode_command(
        &self,
        command: T::Command,
        form: ValueEncoding<'_>,
    ) -> Result<Vec<u8>, EncodingError>
    where
        T: Replicated;

    fn decode_reply(&self, reply: &[u8], is_typed: bool) -> Result<T::Reply, EncodingError>
    where
        T: Replicated;

    /// Encodes the state. Fails unless it is read back whole.
    fn snapshot(self: Box<Self>, form: ValueEncoding<'_>) -> Result<Vec<u8>, EncodingError>;

    fn restore(&mut self, snapshot: &[u8], is_typed: bool) -> Result<(), EncodingError>;

    /// Sets the fields that `older` lacks to their defaults.
    fn reset_additions(&mut self, older: &Schema) -> Result<(), EncodingError>;
}

/// A state of the version `S`.
pub(super) struct StateOfVersion<S: Replicated, T: Replicated> {
    state: Arc<S>,
    version: Arc<TypeVersion<S, T>>,
}

struct TypeVersion<S: Replicated, T: Replicated> {
    schema: Schema,
    has_hidden_commands: bool,
    has_hidden_replies: bool,
    to_newest: ToNewest<S, T>,
    commands: Option<CommandConversions<S, T>>,
}

type ToNewest<S, T> = Box<dyn Fn(&Arc<S>) -> Arc<T> + Send + Sync>;

impl<T: Replicated> StateOfVersion<T, T> {
    pub(super) fn newest_version(initial: T) -> Self {
        Self::new(initial, Box::new(Arc::clone), Some((Some, std::convert::identity)))
    }
}

impl<S: Replicated, T: Replicated> StateOfVersion<S, T> {
    pub(super) fn previous_version(
        Migration { initial, migrate, commands }: Migration<S, T>,
    ) -> Self {
        Self::new(initial, Box::new(move |state| Arc::new(migrate(S::clone(state)))), commands)
    }

    fn new(
        initial: S,
        to_newest: ToNewest<S, T>,
        commands: Option<CommandConversions<S, T>>,
    ) -> Self {
        let state = TypeDescription::of::<S>();
        let command = TypeDescription::of::<S::Command>();
        let reply = TypeDescription::of::<S::Reply>();
        let has_hidden_commands = command.has_hidden_parts();
        let has_hidden_replies = reply.has_hidden_parts();
        let schema =
            Schema { version: S::VERSION, takes_bincode: S::VERSION == 0, state, command, reply };
        let version =
            TypeVersion { schema, has_hidden_commands, has_hidden_replies, to_newest, commands };
        Self { state: Arc::new(initial), version: Arc::new(version) }
    }

    fn decode_command(&self, command: &[u8], is_typed: bool) -> Result<S::Command, EncodingError> {
        let decoded = match is_typed {
            true => decode(command, self.version.has_hidden_commands),
            false => Bincode::decode(command).map_err(EncodingError::Codec),
        };
        decoded.map_err(|error| EncodingError::UnfitForProgram(Box::new(error)))
    }

    fn encode_own_command(
        command: &S::Command,
        form: ValueEncoding<'_>,
    ) -> Result<Vec<u8>, EncodingError> {
        let ValueEncoding::Typed(older) = form else { return encode_bincode(command) };
        let encode = |older| encode(command, older)?.readable();
        let whole = encode(None)?;
        let Some(older) = older else { return decode::<S::Command>(&whole, true).map(|_| whole) };
        // A new field can stay behind as long as it has its default.
        let narrowed = encode(Some(&older.command))?;
        let applied = SelfDescribing::encode_deep(&decode::<S::Command>(&narrowed, false)?)?;
        let loss = SelfDescribing::find_loss;
        match loss(&whole, &applied)?.or(loss(&applied, &whole)?) {
            Some(place) => Err(EncodingError::NewField { place }),
            None => Ok(narrowed),
        }
    }
}

impl<S: Replicated, T: Replicated> VersionedState<T> for StateOfVersion<S, T> {
    fn schema(&self) -> &Schema {
        &self.version.schema
    }

    fn share(&self) -> Box<dyn VersionedState<T>> {
        Box::new(Self { state: Arc::clone(&self.state), version: Arc::clone(&self.version) })
    }

    fn newest(&self) -> Arc<T> {
        (self.version.to_newest)(&self.state)
    }

    fn with(&self, state: Arc<T>) -> Option<Box<dyn VersionedState<T>>> {
        let state = (state as Arc<dyn Any + Send + Sync>).downcast().ok()?;
        Some(Box::new(Self { state, version: Arc::clone(&self.version) }))
    }

    fn apply(
        &mut self,
        command: &[u8],
        is_typed: bool,
        reply_form: ValueEncoding<'_>,
    ) -> Result<Bytes, EncodingError> {
        let command = self.decode_command(command, is_typed)?;
        let reply = Arc::make_mut(&mut self.state).apply(command);
        // The command has taken effect, so a bad reply can only fail its caller.
        let encoded = match reply_form {
            ValueEncoding::Typed(older) => match encode(&reply, older.map(|older| &older.reply)) {
                Ok(narrowed) => [&[VALUE], &narrowed.bytes[..]].concat(),
                Err(error) => [&[NO_VALUE], error.to_string().as_bytes()].concat(),
            },
            ValueEncoding::Bincode => Bincode::encode(&reply).unwrap_or_else(|error| {
                tracing::warn!(
                    "cannot encode the reply to a command, so the caller receives an empty reply: \
                     {error}"
                );
                Vec::new()
            }),
        };
        Ok(encoded.into())
    }

    fn check(&self, command: &[u8], is_typed: bool) -> Result<(), EncodingError> {
        self.decode_command(command, is_typed).map(drop)
    }

    fn convert(&self, command: &[u8], form: ValueEncoding<'_>) -> Result<Vec<u8>, EncodingError> {
        Self::encode_own_command(&self.decode_command(command, false)?, form)
    }

    fn admit(&self, command: &[u8], form: ValueEncoding<'_>) -> Result<Vec<u8>, EncodingError> {
        let misfit = |error| EncodingError::UnfitForCluster(Box::new(error));
        // Unlike stored bytes, those of a client need the limits of depth and memory.
        SelfDescribing::decode::<S::Command>(command).map_err(|error| misfit(error.into()))?;
        Self::encode_own_command(&decode(command, true).map_err(misfit)?, form)
    }

    fn encode_command(
        &self,
        command: T::Command,
        form: ValueEncoding<'_>,
    ) -> Result<Vec<u8>, EncodingError> {
        let command = self.version.commands.and_then(|(to_older, _)| to_older(command));
        let command = command.ok_or(EncodingError::OlderClusterType(S::VERSION))?;
        Self::encode_own_command(&command, form)
    }

    fn decode_reply(&self, reply: &[u8], is_typed: bool) -> Result<T::Reply, EncodingError> {
        let reply = match is_typed {
            true => decode(typed_reply(reply)?, self.version.has_hidden_replies)?,
            false => Bincode::decode(reply)?,
        };
        self.version
            .commands
            .map(|(_, to_newer)| to_newer(reply))
            .ok_or(EncodingError::ReplyOfOtherVersion)
    }

    fn snapshot(self: Box<Self>, form: ValueEncoding<'_>) -> Result<Vec<u8>, EncodingError> {
        let ValueEncoding::Typed(older) = form else { return encode_bincode(&*self.state) };
        let bytes = encode(&*self.state, older.map(|older| &older.state))?.readable()?;
        // Commands may have copied the state meanwhile. The decoded one must not be a third.
        drop(self);
        decode::<S>(&bytes, true).map(|_| bytes)
    }

    fn restore(&mut self, snapshot: &[u8], is_typed: bool) -> Result<(), EncodingError> {
        self.state = Arc::new(match is_typed {
            true => decode(snapshot, self.schema().state.has_hidden_parts())?,
            false => Bincode::decode_verified(snapshot)?,
        });
        Ok(())
    }

    fn reset_additions(&mut self, older: &Schema) -> Result<(), EncodingError> {
        if self.schema().state != older.state {
            let narrowed = encode(&*self.state, Some(&older.state))?;
            self.state = Arc::new(decode(&narrowed.bytes, true)?);
        }
        Ok(())
    }
}
