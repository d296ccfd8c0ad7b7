//! The interface to caller-supplied code that takes part in an operation, such as mocks and overridden manager methods.

use std::fmt::Debug;
use std::time::Duration;

use futures_util::future::BoxFuture;
use redis::{Cmd, Value};

use crate::error::Error;

/// Runs commands for masters to which the engine has no native connection.
///
/// The engine counts their votes like those of any other master. A delegate runs only on the caller's thread or event
/// loop, so an operation with a delegate polls instead of joining the wait queue, and the driver does not repair these
/// masters.
pub trait Delegate: Debug + Send + Sync {
    /// Sends `command` to the master at index `master`. Commands for the same lock name must run in order. Returns
    /// `None` if the delegate does not support the command.
    fn call(&self, master: usize, command: &Cmd) -> Option<BoxFuture<'static, Result<Value, Error>>>;

    /// Generates the lock value for the next round, or returns `None` to let the engine generate one.
    fn key(&self) -> BoxFuture<'static, Result<Option<Vec<u8>>, Error>>;

    /// Lets masters with a virtual clock skip a delay of between `least` and `most`. Returns the duration skipped.
    fn skip(&self, least: Duration, most: Duration) -> BoxFuture<'static, Duration>;
}
