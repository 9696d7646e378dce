//! The program `potluck`: its command line, agent, web UI and mount, built on the crate [`potluck_engine`].
//!
//! **To use a vault from your own program, begin at [`potluck_engine`].** It needs neither a terminal nor FUSE. This
//! crate re-exports the engine, and its `examples` are three complete programs:
//!
//! | example | what it does |
//! |---|---|
//! | `backup` | backs a folder up, and restores it elsewhere |
//! | `read` | lists the latest snapshot, or prints one of its files |
//! | `nodes` | starts three nodes in its own process, and stores a file on them |

// These replace the standard macros, which panic at a closed pipe.
#[macro_use(eprint, eprintln)]
extern crate potluck_process;

mod agent;
mod child;
pub mod cli;
mod dashboard;
mod explain;
#[cfg(unix)]
pub mod mount;
mod operations;
mod os;
mod system;
mod web_ui;
