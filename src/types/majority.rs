//! Quorum sizes.

/// Returns the size of a strict majority. Any two sets of this size intersect.
pub(crate) const fn quorum(nodes: usize) -> usize {
    nodes.saturating_div(2).saturating_add(1)
}

/// Returns the size of the smallest set of nodes that intersects every quorum.
pub(crate) const fn blocking(nodes: usize) -> usize {
    nodes.saturating_sub(quorum(nodes)).saturating_add(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocking_set_is_minimal_and_intersects_every_quorum() {
        let expected = [(1, 1), (2, 1), (3, 2), (4, 2), (5, 3), (6, 3), (7, 4)];
        for (nodes, fewest) in expected {
            assert_eq!(blocking(nodes), fewest);
            assert!(blocking(nodes) + quorum(nodes) > nodes);
            assert!(blocking(nodes) - 1 + quorum(nodes) <= nodes);
        }
    }

    // A node that lost its data must recover from a strict majority of the other nodes.
    #[test]
    fn a_blocking_set_is_a_strict_majority_of_all_nodes_but_one() {
        for nodes in 2..100 {
            assert_eq!(blocking(nodes), quorum(nodes - 1));
        }
    }
}
