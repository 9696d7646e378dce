//! Runs disk work on the executor, with the core at hand.

use std::io;
use std::sync::Arc;

use super::Core;

impl Core {
    /// Runs `work` outside the async threads. It fails if the work panics or the runtime shuts down.
    pub(crate) async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> io::Result<T> {
        let core = self.clone();
        self.executor.run(move || work(&core)).await.map_err(io::Error::other)
    }
}
