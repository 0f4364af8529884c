//! The context of the cases that inject faults.

use std::{ops::Deref, rc::Rc};

use quorumlock::internal::conformance::Context;

use crate::stores::{Action, Store};

pub(crate) struct Faulty {
    context: Context,
    pub(crate) store: Rc<dyn Store>,
}

impl Faulty {
    pub(crate) fn new(store: impl Store + 'static) -> Self {
        let store = Rc::new(store);
        let shared = Rc::clone(&store);
        let context = Context {
            new_builder: Rc::new(move || shared.builder()),
            // On a Cluster, faults target the master of the default prefix's slot.
            prefix: "quorumlock:".to_owned(),
            nodes: store.nodes(),
            can_extend_beyond_ttl: store.can_extend_beyond_ttl(),
            has_virtual_time: store.has_virtual_time(),
        };
        Self { context, store }
    }

    pub(crate) fn apply_to_all(&self, action: Action) {
        (0..self.store.nodes()).for_each(|node| self.store.apply(node, action));
    }
}

impl Deref for Faulty {
    type Target = Context;

    fn deref(&self) -> &Context {
        &self.context
    }
}
