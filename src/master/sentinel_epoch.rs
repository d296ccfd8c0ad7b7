//! Decides between sentinels that disagree.
//!
//! A sentinel that missed a failover reports the old master for a while. Each failover increases the configuration
//! epoch, so we skip a sentinel that names another server than the known master, with a lower epoch. Reinstalled
//! sentinels start again at 0, so if that leaves no master to connect to, we forget the known one and log a warning.
//!
//! Source: "Configuration epochs" in the Redis documentation.

use std::sync::Mutex;

use crate::address::Address;
use crate::error::Error;
use crate::master::event_log::{Level, MasterLog};
use crate::runtime::lock;

/// The server that a session last connected to through Sentinel, and the configuration epoch last reported with it.
/// `None` if that sentinel reported no epoch, or if rejecting outdated reports left no master.
#[derive(Debug, Default)]
pub(super) struct SentinelEpoch(Mutex<Option<KnownMaster>>);

#[derive(Debug)]
struct KnownMaster {
    address: Address,
    epoch: u64,
}

impl KnownMaster {
    /// Returns whether a report names another server, and is from an earlier epoch.
    fn outdates(&self, address: &Address, epoch: u64) -> bool {
        *address != self.address && epoch < self.epoch
    }
}

impl SentinelEpoch {
    /// Rejects an outdated report. A report that confirms the known master updates its epoch, even to a lower one,
    /// because reinstalled sentinels count the next failover from there.
    pub(super) fn check_report(&self, address: &Address, epoch: Option<u64>) -> Result<(), Error> {
        match (&mut *lock(&self.0), epoch) {
            (Some(known), Some(epoch)) if known.outdates(address, epoch) => {
                return Err(Error::connect(&format!("outdated master {address} from epoch {epoch}")));
            }
            (Some(known), Some(epoch)) if *address == known.address => known.epoch = epoch,
            _ => {}
        }
        Ok(())
    }

    /// Returns whether another session has followed a later failover than this report shows.
    pub(super) fn outdates(&self, address: &Address, epoch: Option<u64>) -> bool {
        lock(&self.0).as_ref().zip(epoch).is_some_and(|(known, epoch)| known.outdates(address, epoch))
    }

    /// Records that a reported server accepted a connection. That server becomes the known master, unless another
    /// session followed a failover while this one was connecting.
    pub(super) fn record_connection(&self, address: &Address, epoch: Option<u64>) {
        let mut known = lock(&self.0);
        let is_outdated = known.as_ref().zip(epoch).is_some_and(|(known, epoch)| known.outdates(address, epoch));
        if !is_outdated {
            *known = epoch.map(|epoch| KnownMaster { address: address.clone(), epoch });
        }
    }

    /// Forgets the known master, so that a report from any epoch is accepted. Warns if there was one.
    pub(super) fn forget(&self, log: &MasterLog) {
        let Some(KnownMaster { address, epoch }) = lock(&self.0).take() else { return };
        let message = format!(
            "cannot reach master {address} (epoch {epoch}) through {}, so earlier epochs are now accepted; \
             if a sentinel is outdated, a lock can have two holders",
            log.name
        );
        log.events.push("sentinel_epoch", Level::Warning, message);
    }
}
