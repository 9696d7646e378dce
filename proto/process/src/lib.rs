//! How the `potluck` program behaves as a Unix process: what it does at a terminating signal (`signals`), and when its
//! output is closed (`output`).

mod os;
pub mod output;
pub mod signals;
