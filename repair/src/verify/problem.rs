//! Stable problem codes.

macro_rules! problems {
    ($($variant:ident $code:literal $name:literal $doc:literal,)*) => {
        /// A kind of problem. The meaning of a code never changes.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
        #[non_exhaustive]
        pub enum Problem {
            $(#[doc = $doc] $variant,)*
        }

        impl Problem {
            /// Returns the code, such as `K010`.
            pub fn code(self) -> &'static str {
                match self { $(Self::$variant => $code,)* }
            }

            /// Returns the name, such as `checksum`.
            pub fn name(self) -> &'static str {
                match self { $(Self::$variant => $name,)* }
            }
        }
    };
}

problems! {
    FileName "K001" "file-name" "A file or folder name that a broker cannot parse.",
    Content "K002" "content" "A checkpoint or metadata file that cannot be parsed.",
    Unreadable "K003" "unreadable" "A file or folder that cannot be read.",
    MissingIndex "K004" "missing-index" "A segment without an offset index or time index.",
    MissingLog "K005" "missing-log" "An index whose `.log` file is missing.",
    Checksum "K010" "checksum" "A batch that does not match its checksum.",
    Framing "K011" "framing" "Bytes that are not a batch, or a batch with a wrong length.",
    TornTail "K012" "torn-tail" "An incomplete batch at the end of a file.",
    OffsetOrder "K013" "offset-order" "A batch whose offsets do not fit between its neighbours.",
    Attributes "K014" "attributes" "A batch with an unknown codec.",
    SegmentOverlap "K015" "segment-overlap" "A batch with offsets that belong to the next segment.",
    BatchEpoch "K016" "batch-epoch" "A batch with a wrong leader epoch.",
    PreallocTail "K017" "prealloc-tail" "Zeros at the end of a `.log` file.",
    Skipped "K018" "skipped" "Invalid bytes that a dump skipped.",
    OffsetGap "K019" "offset-gap" "Missing offsets that compaction and retention do not explain.",
    Record "K020" "record" "A batch whose records cannot be decoded.",
    IndexLength "K030" "index-length" "An offset index that ends within an entry.",
    IndexOrder "K031" "index-order" "Offset index entries that do not increase.",
    IndexMismatch "K032" "index-mismatch" "An offset index entry whose offset differs from its batch.",
    IndexPosition "K033" "index-position" "An offset index entry that does not point to a batch.",
    IndexPadding "K035" "index-padding" "Zeros at the end of an offset index.",
    TimeLength "K040" "time-length" "A time index that ends within an entry.",
    TimeOrder "K041" "time-order" "Time index entries that do not increase.",
    TimeMismatch "K042" "time-mismatch" "A time index entry whose timestamp differs from its batch.",
    TimeOffset "K043" "time-offset" "A time index entry for an offset that is not in the log.",
    TimeMissing "K044" "time-missing" "A time index without the largest timestamp of its closed segment.",
    TimePadding "K045" "time-padding" "Zeros at the end of a time index.",
    TxnLength "K050" "txn-length" "A transaction index that ends within an entry.",
    TxnOrder "K051" "txn-order" "Transaction index entries that do not increase.",
    TxnRange "K052" "txn-range" "A transaction index entry with a wrong first or last stable offset.",
    TxnVersion "K053" "txn-version" "A transaction index entry with an unknown version.",
    TxnMismatch "K054" "txn-mismatch" "A transaction index entry without a matching abort marker.",
    TxnMissing "K055" "txn-missing" "An aborted transaction without an index entry.",
    Snapshot "K060" "snapshot" "A producer snapshot that cannot be decoded.",
    SnapshotOffset "K061" "snapshot-offset" "A producer snapshot whose offsets contradict its name or the log.",
    EpochOrder "K070" "epoch-order" "Leader epoch entries that do not increase.",
    EpochMismatch "K071" "epoch-mismatch" "A leader epoch checkpoint that disagrees with the batches.",
    CheckpointOffset "K080" "checkpoint-offset" "A checkpointed offset outside the log.",
    TopicId "K081" "topic-id" "Partitions of one topic with different or missing topic ids, or two topics with the same id.",
    ReplayNeeded "K090" "replay-needed" "Acknowledged records that are only in the journal or in a pending file.",
    JournalDamage "K091" "journal-damage" "A journal or pending file with unreadable or invalid entries.",
    Offloaded "K092" "offloaded" "Offsets that are only in a store's archive, and were not checked.",
    Unchecked "K093" "unchecked" "Files that a writer kept changing, so that they could not be checked.",
    NewerFormat "K094" "newer-format" "Data that a newer Kafka probably wrote, and that was not checked.",
    RotatedSegment "K006" "rotated-segment" "A segment that another program has renamed or compressed.",
    Limit "K095" "limit" "Intact batches whose records exceed a size or memory limit, and were not checked.",
}

impl Problem {
    /// Returns whether a newer Kafka probably wrote the data. Such a problem is never damage.
    #[doc(hidden)]
    pub fn is_newer(self) -> bool {
        matches!(self, Problem::Attributes | Problem::NewerFormat)
    }
}
