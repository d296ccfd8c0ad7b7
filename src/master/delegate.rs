//! The caller's own code, which takes part in one operation: test doubles, and overridden methods of a manager.

use std::fmt::Debug;
use std::time::Duration;

use futures_util::future::BoxFuture;
use redis::{Cmd, Value};

use crate::error::Error;

/// Carries out the commands for masters to which the engine has no connection. The engine decides as for any other
/// master. Only the caller's thread or event loop runs a delegate, so an operation with one polls instead of waiting in
/// the queue, and the driver repairs nothing on these masters.
pub trait Delegate: Debug + Send + Sync {
    /// Sends `command` to the master with this index. Commands about one name must be carried out in order.
    /// Returns `None` if the delegate does not know the command.
    fn call(&self, master: usize, command: &Cmd) -> Option<BoxFuture<'static, Result<Value, Error>>>;

    /// Makes the key of the next round. `None` leaves that to the engine.
    fn key(&self) -> BoxFuture<'static, Result<Option<Vec<u8>>, Error>>;

    /// Offers to skip a pause of `least` to `most`, for masters with a virtual clock. Returns the time that was skipped.
    fn skip(&self, least: Duration, most: Duration) -> BoxFuture<'static, Duration>;
}
