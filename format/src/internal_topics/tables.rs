//! The layout of every record type in Kafka 4.4.0's internal topics.
//!
//! Source: the message definitions of Kafka's group coordinator, transaction coordinator and metadata modules.
//! `cargo xtask conformance --part dump-tool` compares every type and version with Kafka's decoders.

use super::schema::Kind::{Array, Bool, Bytes, Embedded, F64, I8, I16, I32, I64, Struct, Text, U16, Uuid};
use super::schema::Omitted::{Empty, Int, Null};
use super::schema::{Field, RecordType, field, record};

const KEY_VALUE: &[Field] = &[field("key", Text), field("value", Text)];
const GROUP: &[Field] = &[field("groupId", Text)];
const MEMBER: &[Field] = &[field("groupId", Text), field("memberId", Text)];
const OFFSET_KEY: &[Field] = &[field("group", Text), field("topic", Text), field("partition", I32)];
const ASSIGNMENT_EPOCH: &[Field] = &[
    field("assignmentEpoch", I32), field("assignmentTimestamp", I64).tag(0, Empty),
];
const PARTITIONS: &[Field] = &[field("topicId", Uuid), field("partitions", Array(&I32))];
const NAMED_PARTITIONS: &[Field] = &[
    field("topicId", Uuid), field("topicName", Text), field("partitions", Array(&I32)),
];
const PARTITIONS_WITH_EPOCHS: &[Field] = &[
    field("topicId", Uuid), field("partitions", Array(&I32)),
    field("assignmentEpochs", Array(&I32)).nullable().tag(0, Empty),
];
const TASKS: &[Field] = &[field("subtopologyId", Text), field("partitions", Array(&I32))];
const TASKS_WITH_EPOCHS: &[Field] = &[
    field("subtopologyId", Text), field("partitions", Array(&I32)),
    field("assignmentEpochs", Array(&I32)).nullable().tag(0, Empty),
];
const TOPIC_INFO: &[Field] = &[
    field("name", Text), field("partitions", I32), field("replicationFactor", I16),
    field("topicConfigs", Array(&Struct(KEY_VALUE))),
];
const ENDPOINT: &[Field] = &[
    field("name", Text), field("host", Text), field("port", U16), field("securityProtocol", I16),
];
const FEATURE: &[Field] = &[
    field("name", Text), field("minSupportedVersion", I16), field("maxSupportedVersion", I16),
];
const SUBSCRIPTION: &[Field] = &[
    field("topics", Array(&Text)), field("userData", Bytes).nullable(),
    field("ownedPartitions", Array(&Struct(&[
        field("topic", Text), field("partitions", Array(&I32)),
    ]))).since(1),
    field("generationId", I32).since(2), field("rackId", Text).since(3).nullable(),
];
const ASSIGNMENT: &[Field] = &[
    field("assignedPartitions", Array(&Struct(&[field("topic", Text), field("partitions", Array(&I32))]))),
    field("userData", Bytes).nullable(),
];

pub(super) static CONSUMER_OFFSETS: &[RecordType] = &[
    record(0, "LegacyOffsetCommit", OFFSET_KEY, &[
        field("offset", I64), field("metadata", Text), field("commitTimestamp", I64),
    ]).flexible_since(i16::MAX),
    record(1, "OffsetCommit", OFFSET_KEY, &[
        field("offset", I64), field("leaderEpoch", I32).since(3), field("metadata", Text),
        field("commitTimestamp", I64), field("expireTimestamp", I64).only(1),
        field("topicId", Uuid).since(4).tag(0, Empty),
    ]).latest(4).flexible_since(4),
    record(2, "GroupMetadata", &[field("group", Text)], &[
        field("protocolType", Text), field("generation", I32), field("protocol", Text).nullable(),
        field("leader", Text).nullable(), field("currentStateTimestamp", I64).since(2),
        field("members", Array(&Struct(&[
            field("memberId", Text), field("groupInstanceId", Text).since(3).nullable(),
            field("clientId", Text), field("clientHost", Text), field("rebalanceTimeout", I32).since(1),
            field("sessionTimeout", I32), field("subscription", Embedded(SUBSCRIPTION)),
            field("assignment", Embedded(ASSIGNMENT)),
        ]))),
    ]).latest(4).flexible_since(4),
    record(3, "ConsumerGroupMetadata", GROUP, &[
        field("epoch", I32), field("metadataHash", I64).tag(0, Empty),
    ]),
    record(4, "ConsumerGroupPartitionMetadata", GROUP, &[
        field("topics", Array(&Struct(&[
            field("topicId", Uuid), field("topicName", Text), field("numPartitions", I32),
            field("partitionMetadata", Array(&Struct(&[
                field("partition", I32), field("racks", Array(&Text)),
            ]))),
        ]))),
    ]),
    record(5, "ConsumerGroupMemberMetadata", MEMBER, &[
        field("instanceId", Text).nullable(), field("rackId", Text).nullable(), field("clientId", Text),
        field("clientHost", Text), field("subscribedTopicNames", Array(&Text)),
        field("subscribedTopicRegex", Text).nullable(), field("rebalanceTimeoutMs", I32),
        field("serverAssignor", Text).nullable(),
        field("classicMemberMetadata", Struct(&[
            field("sessionTimeoutMs", I32),
            field("supportedProtocols", Array(&Struct(&[field("name", Text), field("metadata", Bytes)]))),
        ])).nullable().tag(0, Empty),
    ]),
    record(6, "ConsumerGroupTargetAssignmentMetadata", GROUP, ASSIGNMENT_EPOCH),
    record(7, "ConsumerGroupTargetAssignmentMember", MEMBER, &[
        field("topicPartitions", Array(&Struct(PARTITIONS))),
    ]),
    record(8, "ConsumerGroupCurrentMemberAssignment", MEMBER, &[
        field("memberEpoch", I32), field("previousMemberEpoch", I32), field("state", I8),
        field("assignedPartitions", Array(&Struct(PARTITIONS_WITH_EPOCHS))),
        field("partitionsPendingRevocation", Array(&Struct(PARTITIONS_WITH_EPOCHS))),
    ]),
    record(10, "ShareGroupMemberMetadata", MEMBER, &[
        field("rackId", Text).nullable(), field("clientId", Text), field("clientHost", Text),
        field("subscribedTopicNames", Array(&Text)),
    ]),
    record(11, "ShareGroupMetadata", GROUP, &[field("epoch", I32), field("metadataHash", I64)]),
    record(12, "ShareGroupTargetAssignmentMetadata", GROUP, ASSIGNMENT_EPOCH),
    record(13, "ShareGroupTargetAssignmentMember", MEMBER, &[
        field("topicPartitions", Array(&Struct(PARTITIONS))),
    ]),
    record(14, "ShareGroupCurrentMemberAssignment", MEMBER, &[
        field("memberEpoch", I32), field("previousMemberEpoch", I32), field("state", I8),
        field("assignedPartitions", Array(&Struct(PARTITIONS))),
    ]),
    record(15, "ShareGroupStatePartitionMetadata", GROUP, &[
        field("initializingTopics", Array(&Struct(NAMED_PARTITIONS))),
        field("initializedTopics", Array(&Struct(NAMED_PARTITIONS))),
        field("deletingTopics", Array(&Struct(&[field("topicId", Uuid), field("topicName", Text)]))),
    ]),
    record(16, "ConsumerGroupRegularExpression", &[field("groupId", Text), field("regularExpression", Text)], &[
        field("topics", Array(&Text)), field("version", I64), field("timestamp", I64),
    ]),
    record(17, "StreamsGroupMetadata", GROUP, &[
        field("epoch", I32), field("metadataHash", I64), field("validatedTopologyEpoch", I32).tag(0, Int(-1)),
        field("lastAssignmentConfigs", Array(&Struct(KEY_VALUE))).nullable().tag(1, Empty),
        field("storedDescriptionTopologyEpoch", I32).tag(2, Int(-1)),
        field("failedDescriptionTopologyEpoch", I32).tag(3, Int(-1)),
    ]),
    record(19, "StreamsGroupMemberMetadata", MEMBER, &[
        field("instanceId", Text).nullable(), field("rackId", Text).nullable(), field("clientId", Text),
        field("clientHost", Text), field("rebalanceTimeoutMs", I32), field("topologyEpoch", I32),
        field("processId", Text),
        field("userEndpoint", Struct(&[field("host", Text), field("port", U16)])).nullable(),
        field("clientTags", Array(&Struct(KEY_VALUE))),
    ]),
    record(20, "StreamsGroupTargetAssignmentMetadata", GROUP, ASSIGNMENT_EPOCH),
    record(21, "StreamsGroupTargetAssignmentMember", MEMBER, &[
        field("activeTasks", Array(&Struct(TASKS))), field("standbyTasks", Array(&Struct(TASKS))),
        field("warmupTasks", Array(&Struct(TASKS))),
    ]),
    record(22, "StreamsGroupCurrentMemberAssignment", MEMBER, &[
        field("memberEpoch", I32), field("previousMemberEpoch", I32), field("state", I8),
        field("activeTasks", Array(&Struct(TASKS_WITH_EPOCHS))),
        field("standbyTasks", Array(&Struct(TASKS_WITH_EPOCHS))),
        field("warmupTasks", Array(&Struct(TASKS_WITH_EPOCHS))),
        field("activeTasksPendingRevocation", Array(&Struct(TASKS_WITH_EPOCHS))),
        field("standbyTasksPendingRevocation", Array(&Struct(TASKS_WITH_EPOCHS))),
        field("warmupTasksPendingRevocation", Array(&Struct(TASKS_WITH_EPOCHS))),
    ]),
    record(23, "StreamsGroupTopology", GROUP, &[
        field("epoch", I32),
        field("subtopologies", Array(&Struct(&[
            field("subtopologyId", Text), field("sourceTopics", Array(&Text)),
            field("sourceTopicRegex", Array(&Text)),
            field("stateChangelogTopics", Array(&Struct(TOPIC_INFO))),
            field("repartitionSinkTopics", Array(&Text)),
            field("repartitionSourceTopics", Array(&Struct(TOPIC_INFO))),
            field("copartitionGroups", Array(&Struct(&[
                field("sourceTopics", Array(&I16)), field("sourceTopicRegex", Array(&I16)),
                field("repartitionSourceTopics", Array(&I16)),
            ]))),
        ]))),
    ]),
];

pub(super) static TRANSACTION_STATE: &[RecordType] = &[
    record(0, "TransactionLog", &[field("transactionalId", Text)], &[
        field("producerId", I64), field("previousProducerId", I64).since(1).tag(0, Int(-1)),
        field("nextProducerId", I64).since(1).tag(1, Int(-1)), field("producerEpoch", I16),
        field("nextProducerEpoch", I16).since(1).tag(3, Int(-1)), field("transactionTimeoutMs", I32),
        field("transactionStatus", I8),
        field("transactionPartitions", Array(&Struct(&[
            field("topic", Text), field("partitionIds", Array(&I32)),
        ]))).nullable(),
        field("transactionLastUpdateTimestampMs", I64), field("transactionStartTimestampMs", I64),
        field("clientTransactionVersion", I16).since(1).tag(2, Empty),
    ]).latest(1).flexible_since(1),
];

pub(super) static CLUSTER_METADATA: &[RecordType] = &[
    record(0, "RegisterBroker", &[], &[
        field("brokerId", I32), field("isMigratingZkBroker", Bool).since(2), field("incarnationId", Uuid),
        field("brokerEpoch", I64), field("endPoints", Array(&Struct(ENDPOINT))),
        field("features", Array(&Struct(FEATURE))), field("rack", Text).nullable(), field("fenced", Bool),
        field("inControlledShutdown", Bool).since(1), field("logDirs", Array(&Uuid)).since(3).tag(0, Empty),
        field("cordonedLogDirs", Array(&Uuid)).since(4).nullable().tag(1, Null),
    ]).latest(4),
    record(1, "UnregisterBroker", &[], &[field("brokerId", I32), field("brokerEpoch", I64)]),
    record(2, "Topic", &[], &[field("name", Text), field("topicId", Uuid)]),
    record(3, "Partition", &[], &[
        field("partitionId", I32), field("topicId", Uuid), field("replicas", Array(&I32)),
        field("isr", Array(&I32)), field("removingReplicas", Array(&I32)),
        field("addingReplicas", Array(&I32)), field("leader", I32),
        field("leaderRecoveryState", I8).tag(0, Empty), field("leaderEpoch", I32),
        field("partitionEpoch", I32), field("directories", Array(&Uuid)).since(1),
        field("eligibleLeaderReplicas", Array(&I32)).since(2).nullable().tag(1, Null),
        field("lastKnownElr", Array(&I32)).since(2).nullable().tag(2, Null),
    ]).latest(2),
    record(4, "Config", &[], &[
        field("resourceType", I8), field("resourceName", Text), field("name", Text),
        field("value", Text).nullable(),
    ]),
    record(5, "PartitionChange", &[], &[
        field("partitionId", I32), field("topicId", Uuid), field("isr", Array(&I32)).nullable().tag(0, Null),
        field("leader", I32).tag(1, Int(-2)), field("replicas", Array(&I32)).nullable().tag(2, Null),
        field("removingReplicas", Array(&I32)).nullable().tag(3, Null),
        field("addingReplicas", Array(&I32)).nullable().tag(4, Null),
        field("leaderRecoveryState", I8).tag(5, Int(-1)),
        field("directories", Array(&Uuid)).since(1).nullable().tag(8, Null),
        field("eligibleLeaderReplicas", Array(&I32)).since(2).nullable().tag(6, Null),
        field("lastKnownElr", Array(&I32)).since(2).nullable().tag(7, Null),
    ]).latest(2),
    record(7, "FenceBroker", &[], &[field("id", I32), field("epoch", I64)]),
    record(8, "UnfenceBroker", &[], &[field("id", I32), field("epoch", I64)]),
    record(9, "RemoveTopic", &[], &[field("topicId", Uuid)]),
    record(10, "DelegationToken", &[], &[
        field("owner", Text), field("requester", Text), field("renewers", Array(&Text)),
        field("issueTimestamp", I64), field("maxTimestamp", I64), field("expirationTimestamp", I64),
        field("tokenId", Text),
    ]),
    record(11, "UserScramCredential", &[], &[
        field("name", Text), field("mechanism", I8), field("salt", Bytes), field("storedKey", Bytes),
        field("serverKey", Bytes), field("iterations", I32),
    ]),
    record(12, "FeatureLevel", &[], &[field("name", Text), field("featureLevel", I16)]),
    record(14, "ClientQuota", &[], &[
        field("entity", Array(&Struct(&[field("entityType", Text), field("entityName", Text).nullable()]))),
        field("key", Text), field("value", F64), field("remove", Bool),
    ]),
    record(15, "ProducerIds", &[], &[
        field("brokerId", I32), field("brokerEpoch", I64), field("nextProducerId", I64),
    ]),
    record(17, "BrokerRegistrationChange", &[], &[
        field("brokerId", I32), field("brokerEpoch", I64), field("fenced", I8).tag(0, Empty),
        field("inControlledShutdown", I8).since(1).tag(1, Empty),
        field("logDirs", Array(&Uuid)).since(2).tag(2, Empty),
        field("cordonedLogDirs", Array(&Uuid)).since(3).nullable().tag(3, Null),
    ]).latest(3),
    record(18, "AccessControlEntry", &[], &[
        field("id", Uuid), field("resourceType", I8), field("resourceName", Text), field("patternType", I8),
        field("principal", Text), field("host", Text), field("operation", I8), field("permissionType", I8),
    ]),
    record(19, "RemoveAccessControlEntry", &[], &[field("id", Uuid)]),
    record(20, "NoOp", &[], &[]),
    record(21, "ZkMigrationState", &[], &[field("zkMigrationState", I8)]),
    record(22, "RemoveUserScramCredential", &[], &[field("name", Text), field("mechanism", I8)]),
    record(23, "BeginTransaction", &[], &[field("name", Text).nullable().tag(0, Null)]),
    record(24, "EndTransaction", &[], &[]),
    record(25, "AbortTransaction", &[], &[field("reason", Text).nullable().tag(0, Null)]),
    record(26, "RemoveDelegationToken", &[], &[field("tokenId", Text)]),
    record(27, "RegisterController", &[], &[
        field("controllerId", I32), field("incarnationId", Uuid), field("zkMigrationReady", Bool),
        field("endPoints", Array(&Struct(ENDPOINT))), field("features", Array(&Struct(FEATURE))),
    ]),
    record(28, "ClearElr", &[], &[field("topicName", Text)]),
    record(29, "UnregisterController", &[], &[field("controllerId", I32)]),
];
