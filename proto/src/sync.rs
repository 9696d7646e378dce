//! A mutex that a panic does not poison, so that one failed task cannot take the others with it.

use std::sync::{MutexGuard, PoisonError};

/// Like [`std::sync::Mutex`], but locking cannot fail.
#[derive(Debug, Default)]
pub struct Mutex<T>(std::sync::Mutex<T>);

impl<T> Mutex<T> {
    /// An unlocked mutex.
    pub const fn new(value: T) -> Self {
        Self(std::sync::Mutex::new(value))
    }

    /// Waits for the lock. After a panic, the value is as the panicking thread left it.
    pub fn lock(&self) -> MutexGuard<'_, T> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
