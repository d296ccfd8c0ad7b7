//! Watches one key on one master. It is known when the key expires, and the master notifies of an earlier change.

use std::pin::pin;

use futures_util::future::{Either, join, pending, select};

use crate::clock::Instant;
use crate::engine::exchange::tolerate_error;
use crate::error::Error;
use crate::master::connection::Connection;
use crate::master::invalidations::KeyInvalidated;
use crate::master::{Master, Purpose};
use crate::runtime::Handle;
use crate::wire::script;

/// What one master knows about one key.
#[derive(Debug)]
pub(super) struct KeyWatch {
    /// When the key expires, if ever.
    expires_at: Option<Instant>,
    /// Notifies of a change before that, if the master can do so.
    change: Option<KeyInvalidated>,
}

impl KeyWatch {
    /// Asks how long `key` will exist. From then on, the master notifies of the next change.
    pub(super) async fn subscribe(master: &Master, key: &[u8], handle: &Handle) -> Result<Self, Error> {
        let pttl = &script::pttl(key);
        let exchange = |connection: Connection| async move {
            let change = connection.watch_key(key);
            let (tracked, ttl) = join(connection.track(), connection.call(pttl, None)).await;
            if let Err(why) = &tracked {
                master.cannot_be_watched(why);
            }
            let change = change.filter(|_| tracked.is_ok());
            Ok(tolerate_error(script::read(ttl?, script::expiry)).map(|expiry| (expiry, change)))
        };
        let (expiry, change) = master.call(Purpose::Ask, key, exchange, || true).await?.reply?;
        let expiry = expiry.map_err(Error::from).inspect_err(|why| master.cannot_be_watched(why))?;
        Ok(Self { expires_at: expiry.map(|left| handle.now().after(left)), change })
    }

    /// Whether the master notifies of changes.
    pub(super) const fn is_notified(&self) -> bool {
        self.change.is_some()
    }

    /// Whether the key has expired by now.
    pub(super) fn is_gone(&self, now: Instant) -> bool {
        self.expires_at.is_some_and(|at| at <= now)
    }

    /// Waits until the key has changed or expired. `Err` if the connection is lost. Then only [`Self::gone`] can be
    /// waited for.
    pub(super) async fn changed(&mut self, handle: &Handle) -> Result<(), Error> {
        let Some(change) = &mut self.change else {
            self.gone(handle).await;
            return Ok(());
        };
        let gone = match self.expires_at {
            Some(at) => Either::Left(handle.sleep_until(at)),
            None => Either::Right(pending()),
        };
        match select(gone, pin!(change.notified())).await {
            Either::Right((Err(_), _)) => Err(Error::Closed),
            _ => Ok(()),
        }
    }

    /// Waits until the key expires.
    pub(super) async fn gone(&self, handle: &Handle) {
        match self.expires_at {
            Some(at) => handle.sleep_until(at).await,
            None => pending().await,
        }
    }
}
