//! The program as real processes on loopback, with signals, real disks and a real Prometheus.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod backup;
mod checkpoint;
mod dashboards;
mod gateway;
mod hostile;
mod metrics;
mod monitoring;
mod nodes;
mod store;
mod tools;
mod vault;
