//! Tests of the ordered index against a sorted list.

use super::*;

/// A test entry, whose offset also serves as its tie-breaking record. Some have a weight
/// above 1.
fn entry(key: u64, number: u64) -> TreeEntry {
    let weight = if (20..40).contains(&key) { number as usize % 64 + 1 } else { 1 };
    TreeEntry::new(key, PoolOffset::from_raw(number)).with_weight(weight)
}

pub(super) fn insert(tree: &mut RankTree, entry: TreeEntry) {
    let probe = TreeProbe { key: entry.key, compare: &|offset| offset.cmp(&entry.offset()) };
    let path = tree.find_gap(probe);
    assert_eq!(place(tree, path), place(tree, tree.find(probe)));
    tree.insert(path, entry);
}

pub(super) fn remove(tree: &mut RankTree, entry: TreeEntry) -> Option<TreeEntry> {
    let probe = TreeProbe { key: entry.key, compare: &|offset| offset.cmp(&entry.offset()) };
    let path = tree.find(probe);
    let (leaf, index) = place(tree, path);
    let found = *tree.leaves.get(leaf).entries.get(index)?;
    probe.order(found).is_eq().then(|| tree.remove(path)).map(|()| found)
}

fn place(tree: &RankTree, path: TreePath) -> (u32, usize) {
    (tree.leaf_at(&path).unwrap(), path.index())
}

fn check(tree: &RankTree, expected: &[TreeEntry]) {
    assert_eq!(tree.len(), weight_of(expected));
    assert!(tree.iter_from(0).eq(expected.iter().copied()));
    assert!(tree.rev_iter_from(tree.len().wrapping_sub(1)).eq(expected.iter().rev().copied()));
    let leaves = tree.leaves.all.iter().map(|leaf| leaf.entries.capacity()).sum::<usize>();
    assert_eq!(leaves, tree.leaves.capacity);
}

#[test]
fn entries_are_where_a_sorted_list_has_them() {
    // Random changes compared with a sorted list, many with equal keys; first growing, then
    // shrinking to nothing.
    let mut rng = fastrand::Rng::with_seed(7);
    let (mut tree, mut model) = (RankTree::new(), Vec::<TreeEntry>::new());
    let search_model = |model: &[TreeEntry], wanted: TreeEntry| {
        model.binary_search_by_key(&(wanted.key, wanted.offset()), |entry| {
            (entry.key, entry.offset())
        })
    };
    for round in 0..60_000 {
        let new = entry(rng.u64(..40), rng.u64(1..4000));
        let grows = round < 30_000;
        match search_model(&model, new) {
            Err(at) if grows || rng.u8(..8) == 0 => {
                insert(&mut tree, new);
                model.insert(at, new);
            }
            Ok(at) if !grows || rng.bool() => {
                assert_eq!(remove(&mut tree, new), Some(new));
                model.remove(at);
            }
            Err(_) => assert_eq!(remove(&mut tree, new), None),
            Ok(_) => {}
        }
        if round % 997 == 0 {
            check(&tree, &model);
            let at = rng.usize(..=model.len());
            let (rank, weight) =
                (weight_of(&model[..at]), model.get(at).map_or(1, |entry| entry.weight()));
            let within = if model.len() == at { 0 } else { rng.usize(..weight) };
            let (found, entries) = tree.iter_from_item(rank + within);
            assert!(found == within && entries.eq(model[at..].iter().copied()));
            if at < model.len() {
                let (found, entries) = tree.rev_iter_from_item(rank + within);
                assert!(found == within && entries.eq(model[..=at].iter().rev().copied()));
            }
            let probe = TreeProbe { key: new.key, compare: &|offset| offset.cmp(&new.offset()) };
            let before = search_model(&model, new).unwrap_or_else(|at| at);
            assert_eq!(tree.rank(probe), weight_of(&model[..before]));
            if let Ok(at) = search_model(&model, new) {
                model[at] = new.with_weight(rng.usize(1..64));
                tree.set_weight(probe, model[at].weight());
                check(&tree, &model);
                tree.set_weight(probe, new.weight());
                model[at] = new;
            }
        }
    }
    while let Some(last) = model.pop() {
        assert_eq!(remove(&mut tree, last), Some(last));
    }
    check(&tree, &[]);
    insert(&mut tree, entry(1, 1));
    check(&tree, &[entry(1, 1)]);
}

#[test]
fn ranges_of_ranks_are_removed() {
    // Within a leaf, over many leaves and branches, and all that is left.
    let mut rng = fastrand::Rng::with_seed(5);
    let mut model: Vec<TreeEntry> = (100..30_000).map(|number| entry(number, number)).collect();
    let mut tree = RankTree::from_sorted(&model);
    while !model.is_empty() {
        let (start, len_max) = (rng.usize(..model.len()), 1 << rng.u8(..14));
        let ranks = start..model.len().min(start + rng.usize(1..=len_max));
        tree.remove_ranks(ranks.clone());
        model.drain(ranks);
        check(&tree, &model);
    }
}

#[test]
fn sequential_inserts_fill_their_leaves() {
    // At either end: a hundred thousand entries take little more than their 16 bytes each.
    for ascending in [true, false] {
        let mut tree = RankTree::new();
        for number in 1..=100_000 {
            insert(&mut tree, entry(if ascending { number } else { 1_000_000 - number }, number));
        }
        assert!(tree.bytes() < 100_000 * 18, "{}", tree.bytes());
    }
}

#[test]
fn bulk_loaded_tree_supports_inserts_and_removals() {
    // With entry counts around the size boundaries, and then modified.
    for count in [0, 1, 55, 56, 57, 3136, 3137, 10_000] {
        let mut model: Vec<TreeEntry> =
            (1..=count).map(|number| entry(2 * number, number)).collect();
        let mut tree = RankTree::from_sorted(&model);
        check(&tree, &model);
        for at in (0..model.len()).rev().step_by(3) {
            assert_eq!(remove(&mut tree, model[at]), Some(model[at]));
            model.remove(at);
        }
        insert(&mut tree, entry(1, 1));
        model.insert(0, entry(1, 1));
        check(&tree, &model);
    }
}

#[test]
fn queues_among_ties_read_few_records() {
    // Three interleaved queues with one rank key, like the pending entries of groups. A search
    // from the root compares about 15 records, and leaves that split evenly take 34 bytes an entry.
    const LEN: usize = 30_000;
    let (mut tree, reads) = (RankTree::new(), std::cell::Cell::new(0));
    for is_insert in [true, false] {
        for number in 0..LEN as u64 {
            let entry = entry(0, 1 + number % 3 * 100_000 + number / 3);
            let compare = |offset: PoolOffset| {
                reads.set(reads.get() + 1);
                offset.cmp(&entry.offset())
            };
            let probe = TreeProbe { key: 0, compare: &compare };
            if is_insert {
                let path = tree.find_gap(probe);
                tree.insert(path, entry);
            } else {
                let path = tree.find_entry(probe, entry.offset()).unwrap();
                tree.remove(path);
            }
        }
        assert!(tree.iter_from(0).is_sorted_by_key(TreeEntry::offset));
        assert_eq!(tree.len(), if is_insert { LEN } else { 0 });
        assert!(reads.get() < if is_insert { 7 * LEN } else { LEN }, "{reads:?}");
        assert!(tree.bytes() < 20 * LEN, "{}", tree.bytes());
        reads.set(0);
    }
}
