//! The operating-system services that nodes and clients share: crash-safe files (`durable`), pooled buffers
//! (`buffers`), threads for blocking work (`executor`), delays between retries (`backoff`), and the differences between
//! Unix and Windows (`os`).

pub mod backoff;
pub mod buffers;
pub mod durable;
pub mod executor;
pub mod os;
