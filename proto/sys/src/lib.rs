//! What nodes and clients need of the operating system: durable files, pooled buffers and worker threads.

pub mod buffers;
pub mod durable;
pub mod executor;
pub mod os;
