//! Input and output at the terminal, shared by all commands: messages, tables, progress bars, prompts and signals.

pub(crate) mod console;
pub(super) mod exposure;
pub(super) mod interruption;
pub(super) mod meter;
pub(crate) mod notices;
pub(crate) mod passphrase;
pub(crate) mod phrase;
pub(crate) mod prompt;
pub(crate) mod qr;
pub(crate) mod screen;
pub(crate) mod table;
