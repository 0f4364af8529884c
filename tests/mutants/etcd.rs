//! Mutants of the etcd backend.

use crate::list::{Mutant, Witness::Etcd};

pub(crate) const MUTANTS: &[Mutant] = &[
    Mutant {
        name: "a_token_is_the_revision_of_the_answer",
        rule: "the token is the create revision of one's own key",
        file: "src/etcd/queue.rs",
        text: "self.revision = own.create_revision();",
        instead: "self.revision = revision(entered);",
        witness: Etcd("asked_for_twice"),
    },
    Mutant {
        name: "a_waiter_trusts_that_its_key_is_there",
        rule: "a waiter reads again after each wait that its key is there",
        file: "src/etcd/queue.rs",
        text: "if !said.value.succeeded() {",
        instead: "if false {",
        witness: Etcd("waits_anew"),
    },
    Mutant {
        name: "a_watch_begins_when_it_arrives",
        rule: "a watch begins with the revision after the last look",
        file: "src/etcd/queue.rs",
        text: "seen.saturating_add(1)",
        instead: "seen.saturating_mul(0)",
        witness: Etcd("before_a_waiter_watches"),
    },
    Mutant {
        name: "a_deletion_counts_whatever_it_found",
        rule: "a release says whether the key was still there",
        file: "src/etcd/queue.rs",
        text: "said.value.deleted() > 0",
        instead: "said.value.deleted() >= 0",
        witness: Etcd("deleted_by_hand"),
    },
    Mutant {
        name: "a_key_is_called_as_its_lease",
        rule: "a late release deletes no later lock",
        file: "src/etcd/queue.rs",
        text: "Entropy::System.bits()",
        instead: "lease.id",
        witness: Etcd("never_made_again"),
    },
    Mutant {
        name: "a_lease_serves_again_while_a_try_is_late",
        rule: "a lease for which a key may still be made serves no other lock",
        file: "src/etcd/queue.rs",
        text: "was_there && !self.may_come_back",
        instead: "was_there",
        witness: Etcd("asked_for_twice"),
    },
    Mutant {
        name: "a_renewal_counts_from_its_answer",
        rule: "validity is counted from before a renewal was sent",
        file: "src/etcd/lease.rs",
        text: "self.state().renewed(sent, ",
        instead: "self.state().renewed(sent.max(self.shared.clock.now()), ",
        witness: Etcd("counted_from_before_the_question"),
    },
    Mutant {
        name: "a_spare_lease_counts_from_its_new_lock",
        rule: "validity is counted from when the lease was confirmed last",
        file: "src/etcd/lease.rs",
        text: "Some((id, sent))",
        instead: "Some((id, now.max(sent)))",
        witness: Etcd("counted_from_before_the_question"),
    },
];
