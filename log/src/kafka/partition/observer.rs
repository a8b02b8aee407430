//! High watermark notifications.

use std::fmt;
use std::sync::Arc;

use kseg_format::Offset;

/// A callback invoked each time a log's high watermark rises or falls, in order.
///
/// It runs while the log's writer lock is held. It may read records and offsets, but must not modify the log
/// and should return quickly.
///
/// Source: Kafka `LogOffsetsListener`.
#[derive(Clone)]
pub struct Observer(Arc<dyn Fn(Offset) + Send + Sync>);

impl Observer {
    /// Creates an observer that calls `callback` with each new high watermark.
    pub fn new(callback: impl Fn(Offset) + Send + Sync + 'static) -> Observer {
        Observer(Arc::new(callback))
    }

    pub(crate) fn notify(&self, high_watermark: Offset) {
        (self.0)(high_watermark);
    }
}

impl fmt::Debug for Observer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Observer").finish_non_exhaustive()
    }
}
