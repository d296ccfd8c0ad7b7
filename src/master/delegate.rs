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
    /// Sends `command` to the master at index `master`. Returns `None` if the delegate does not support the command.
    /// `python/client_command.rs` lists the supported ones.
    ///
    /// A command must wait for any earlier acquire or release with the same master, lock name and lock value. Otherwise
    /// commands may run in any order.
    fn call(&self, master: usize, command: &Cmd) -> Option<BoxFuture<'static, Result<Value, Error>>>;

    /// Returns whether each command finishes before the next one starts, as in a thread.
    fn is_sequential(&self) -> bool;

    /// Generates the lock value for the next round, or returns `None` to let the engine generate one.
    fn generate_value(&self) -> BoxFuture<'static, Result<Option<Vec<u8>>, Error>>;

    /// Starts a retry delay of `shortest`, and returns the duration skipped. The engine waits for whatever remains.
    ///
    /// The delegate may do the sleeping itself. With a virtual clock, it may skip as far ahead as `longest`.
    fn start_delay(&self, shortest: Duration, longest: Duration) -> BoxFuture<'static, Duration>;
}
