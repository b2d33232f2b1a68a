//! The predefined worlds: small clusters with the bounds within which they are searched.

use crate::invariants::Mark::*;
use crate::world::{Budget, Disk, World};

const NONE: Budget = Budget {
    timeouts: 0,
    heartbeats: 0,
    quorum_timeouts: 0,
    proposals: 0,
    changes: 0,
    transfers: 0,
    crashes: 0,
};

/// Three voters, of which the first leads in term 2.
const THREE: World = World {
    name: "",
    about: "",
    voters: &[1, 2, 3],
    learners: &[],
    starts_with_leader: true,
    disks: &[],
    single_entry_appends: false,
    terms_max: 3,
    slow_disks: false,
    change_to: &[],
    budget: NONE,
    expected: &[Elected],
};

/// Nodes 1 and 3 each led a term and have an entry that no other node has. Node 2 voted for node 3.
const DIVERGED: World = World {
    starts_with_leader: false,
    disks: &[
        Disk { term: 2, vote: 1, entries: &[2] },
        Disk { term: 3, vote: 3, entries: &[] },
        Disk { term: 3, vote: 3, entries: &[3] },
    ],
    single_entry_appends: true,
    ..THREE
};

pub(crate) static WORLDS: [World; 18] = [
    World {
        name: "contention",
        about: "three voters, two campaigns for the same term",
        starts_with_leader: false,
        terms_max: 2,
        budget: Budget { timeouts: 2, ..NONE },
        ..THREE
    },
    World {
        name: "two-removal",
        about: "two voters, the leader removes itself and steps down, one election",
        voters: &[1, 2],
        change_to: &[2],
        budget: Budget { timeouts: 1, quorum_timeouts: 1, changes: 1, ..NONE },
        expected: &[Elected, ChangeDone, JointLeader],
        ..THREE
    },
    World {
        name: "two-crash",
        about: "two voters, slow disks, an entry, one election, a crash",
        voters: &[1, 2],
        slow_disks: true,
        budget: Budget { timeouts: 1, proposals: 1, crashes: 1, ..NONE },
        expected: &[Elected, Committed, CommittedAfterChange, CrashBeforeSync],
        ..THREE
    },
    World {
        name: "replication-1",
        about: "an entry, one election",
        budget: Budget { timeouts: 1, proposals: 1, ..NONE },
        expected: &[Elected, Committed, CommittedAfterChange, Truncated],
        ..THREE
    },
    World {
        name: "vote",
        about: "two voters, slow disks, two campaigns for the same term, a crash",
        starts_with_leader: false,
        voters: &[1, 2],
        terms_max: 2,
        slow_disks: true,
        budget: Budget { timeouts: 2, crashes: 1, ..NONE },
        expected: &[Elected, CrashBeforeSync],
        ..THREE
    },
    World {
        name: "learner",
        about: "three voters and a learner, an entry, no election",
        learners: &[4],
        terms_max: 2,
        budget: Budget { proposals: 1, ..NONE },
        expected: &[Elected, Committed],
        ..THREE
    },
    World {
        name: "diverged",
        about: "three diverged logs, one election, one entry per append",
        terms_max: 4,
        budget: Budget { timeouts: 2, ..NONE },
        expected: &[Elected, Truncated],
        ..DIVERGED
    },
    World {
        name: "transfer",
        about: "an entry, a leadership transfer",
        budget: Budget { transfers: 1, proposals: 1, ..NONE },
        expected: &[Elected, Committed, LeadershipTransferred],
        ..THREE
    },
    World {
        name: "resignation",
        about: "an entry, a leader that steps down, one election",
        budget: Budget { timeouts: 1, quorum_timeouts: 1, proposals: 1, ..NONE },
        expected: &[Elected, Committed, SteppedDown],
        ..THREE
    },
    World {
        name: "removal",
        about: "a voter is removed, the tie-breaker moves, one election",
        change_to: &[2, 1],
        budget: Budget { timeouts: 1, changes: 1, ..NONE },
        expected: &[Elected, ChangeDone, JointLeader, ChangeTruncated],
        ..THREE
    },
    World {
        name: "self-removal",
        about: "the leader is removed, one election",
        change_to: &[2, 3],
        budget: Budget { timeouts: 1, changes: 1, ..NONE },
        expected: &[Elected, ChangeDone, JointLeader, ChangeTruncated],
        ..THREE
    },
    World {
        name: "replication",
        about: "two entries, one election",
        budget: Budget { timeouts: 1, proposals: 2, ..NONE },
        expected: &[Elected, Committed, CommittedAfterChange, Truncated],
        ..THREE
    },
    World {
        name: "election",
        about: "three voters, two elections",
        starts_with_leader: false,
        budget: Budget { timeouts: 2, ..NONE },
        ..THREE
    },
    World {
        name: "crash-vote",
        about: "slow disks, no initial leader, two campaigns for the same term, a crash",
        starts_with_leader: false,
        terms_max: 2,
        slow_disks: true,
        budget: Budget { timeouts: 2, crashes: 1, ..NONE },
        expected: &[Elected, CrashBeforeSync],
        ..THREE
    },
    World {
        name: "crash",
        about: "an entry, slow disks, one election, a crash",
        slow_disks: true,
        budget: Budget { timeouts: 1, proposals: 1, crashes: 1, ..NONE },
        expected: &[Elected, Committed, CommittedAfterChange, CrashBeforeSync],
        ..THREE
    },
    World {
        name: "replacement",
        about: "a learner replaces a voter, one election",
        learners: &[4],
        change_to: &[2, 1, 4],
        budget: Budget { timeouts: 1, changes: 1, ..NONE },
        expected: &[Elected, ChangeDone, JointLeader],
        ..THREE
    },
    World {
        name: "small-cluster",
        about: "two entries, a removal, one election, slow disks, a crash",
        slow_disks: true,
        change_to: &[2, 1],
        budget: Budget { timeouts: 1, proposals: 2, changes: 1, crashes: 1, ..NONE },
        expected: &[Elected, Committed, ChangeDone, CrashBeforeSync],
        ..THREE
    },
    World {
        name: "everything",
        about: "two entries, a removal, a leadership transfer, a step-down, heartbeats, two \
             elections, slow disks, a crash",
        terms_max: 4,
        slow_disks: true,
        change_to: &[2, 1],
        budget: Budget {
            timeouts: 2,
            heartbeats: 1,
            quorum_timeouts: 1,
            proposals: 2,
            changes: 1,
            transfers: 1,
            crashes: 1,
        },
        ..THREE
    },
];
