//! The simulated client processes, which call the real engine.

pub mod driver;
pub mod holder;
pub mod monitor;
pub mod worker;
