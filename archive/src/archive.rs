//! The handle to an archive.

use std::sync::Arc;
use std::time::Duration;

use object_store::ObjectStore;
use object_store::multipart::MultipartStore;
use object_store::path::Path;

use crate::bucket::Bucket;
use crate::manifest::History;
use crate::url::Location;
use crate::{Error, Result};

/// Kafka segments and their metadata under one prefix in object storage.
///
/// Creating the handle makes no request. Its methods block, and run their requests on threads that its clones share.
/// They need no async runtime.
#[derive(Clone, Debug)]
pub struct Archive {
    pub(crate) bucket: Bucket,
    pub(crate) interval: Duration,
    pub(crate) limits: HistoryLimits,
}

/// The limits that a writer stores in the archive. `None` keeps the stored value.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct HistoryLimits {
    grace: Option<Duration>,
    bytes: Option<Option<u64>>,
}

impl HistoryLimits {
    pub(crate) fn apply(self, history: &mut History) {
        history.grace_ms =
            self.grace.map_or(history.grace_ms, |grace| grace.as_millis().try_into().unwrap_or(i64::MAX));
        history.max_bytes = self.bytes.unwrap_or(history.max_bytes);
    }
}

/// The state of a long operation, passed to its callback.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Progress {
    /// The bytes transferred so far.
    pub bytes: u64,
    /// An estimate of the total, which can grow.
    pub total_bytes: u64,
}

impl Archive {
    /// Opens the archive at `s3://BUCKET/PREFIX` or `file:///PATH`. The first upload creates it, but not its bucket.
    ///
    /// S3 needs the `s3` feature, and is configured by the `AWS_*` environment variables: `AWS_ACCESS_KEY_ID`,
    /// `AWS_SECRET_ACCESS_KEY`, `AWS_SESSION_TOKEN`, `AWS_REGION`, and `AWS_ENDPOINT_URL` for other servers.
    ///
    /// # Errors
    /// [`Error::InvalidInput`] if the URL is invalid or there are no credentials.
    pub fn open(url: &str) -> Result<Archive> {
        let variables = std::env::vars_os()
            .filter_map(|(key, value)| key.into_string().ok().zip(value.into_string().ok()));
        Archive::open_with(url, variables.filter(|(key, _)| key.starts_with("AWS_")))
    }

    /// Works like [`open`](Self::open), but takes the `AWS_*` variables from `options` instead of the environment.
    ///
    /// # Errors
    /// The same as [`open`](Self::open).
    pub fn open_with(
        url: &str,
        options: impl IntoIterator<Item = (impl AsRef<str>, impl Into<String>)>,
    ) -> Result<Archive> {
        let options =
            options.into_iter().map(|(key, value)| (key.as_ref().to_ascii_lowercase(), value.into()));
        Archive::new(Location::parse(url, &options.collect::<Vec<_>>())?)
    }

    /// Opens the archive at the root of any object store that supports conditional puts. `name` appears in messages.
    ///
    /// If a part of a multipart upload fails, its segment starts again. The parts that a crash leaves are not removed.
    /// [`with_multipart_store`](Self::with_multipart_store) has neither limit.
    ///
    /// # Errors
    /// Fails if the threads for its requests cannot be started. It makes no request.
    pub fn with_object_store(name: &str, store: Arc<dyn ObjectStore>) -> Result<Archive> {
        Archive::new(Location::new(name.to_owned(), store, Path::default()))
    }

    /// Works like [`with_object_store`](Self::with_object_store) for a store that can repeat a part of a multipart upload.
    ///
    /// # Errors
    /// The same as [`with_object_store`](Self::with_object_store).
    pub fn with_multipart_store(
        name: &str,
        store: Arc<impl ObjectStore + MultipartStore>,
    ) -> Result<Archive> {
        let mut location = Location::new(name.to_owned(), store.clone(), Path::default());
        location.multipart = Some(store);
        Archive::new(location)
    }

    fn new(location: Location) -> Result<Archive> {
        Ok(Archive {
            bucket: Bucket::new(location)?,
            interval: Duration::from_secs(60),
            limits: HistoryLimits::default(),
        })
    }

    /// Sets the time between the uploads of a store that has this archive, at least 10 ms. Default: 60 seconds.
    ///
    /// A lost disk takes at most the records of one interval and of the upload in progress. Each upload takes one
    /// request for each partition that has grown, and about eight more.
    #[must_use]
    pub fn upload_interval(mut self, interval: Duration) -> Archive {
        self.interval = interval.max(Duration::from_millis(10));
        self
    }

    /// Sets the time for which earlier states stay [restorable](crate::Restore::as_of). With zero, each upload removes
    /// deleted records at once.
    ///
    /// The next upload stores the value in the archive, where it applies to later writers too. Default: 7 days for a new
    /// archive, and zero for one that was created without history.
    #[must_use]
    pub fn grace_period(mut self, period: Duration) -> Archive {
        self.limits.grace = Some(period);
        self
    }

    /// Limits the bytes that only earlier states need. The next upload stores the value in the archive.
    ///
    /// `None` selects the default: the size of the largest state that is kept, plus 32 MiB. A topic or a store that is deleted
    /// by mistake then always fits.
    #[must_use]
    pub fn history_limit(mut self, bytes: impl Into<Option<u64>>) -> Archive {
        self.limits.bytes = Some(bytes.into());
        self
    }

    /// Sets the function that receives the error of a request before it is repeated. Only for the `kseg` tool.
    #[doc(hidden)]
    #[must_use]
    pub fn on_retry(mut self, report: fn(&Error)) -> Archive {
        self.bucket.on_retry = report;
        self
    }

    /// Divides the fixed waits for an unresponsive archive and between progress records. Only for this crate's tests.
    #[doc(hidden)]
    #[must_use]
    pub fn divide_waits(mut self, divisor: u32) -> Archive {
        self.bucket.wait_divisor = divisor.max(1);
        self
    }

    /// Sets the size of the parts of a multipart upload. Only for this crate's tests.
    #[doc(hidden)]
    #[must_use]
    pub fn part_bytes(mut self, bytes: usize) -> Archive {
        self.bucket.part_bytes = bytes.max(1);
        self
    }

    /// Returns the URL, without a trailing slash.
    pub fn url(&self) -> &str {
        self.bucket.url()
    }
}
