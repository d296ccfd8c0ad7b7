//! The simulated Redis and Valkey servers.

pub mod commands;
pub mod fence_script;
pub mod master;
pub mod queue_script;
pub mod read_lock_script;
pub mod resp;
pub mod tracking;
