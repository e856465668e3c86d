//! Tests of the packed encoding.

use super::*;

fn texts(packed: PackedView<'_>) -> Vec<String> {
    packed.items().map(|item| String::from_utf8_lossy(item).into_owned()).collect()
}

#[test]
fn items_keep_their_order_through_changes() {
    // Items are pushed, replaced by shorter and longer ones across the one-byte length limit,
    // and removed in pairs.
    let mut editor = PackedEditor::default();
    editor.begin(None);
    let long = "x".repeat(300);
    for item in ["a", "1", &long, "2", "", "3"] {
        editor.push(item.as_bytes());
    }
    assert_eq!(texts(editor.packed()), ["a", "1", &long, "2", "", "3"]);
    let span = editor.packed().find(long.as_bytes(), 2).unwrap();
    editor.replace(span, b"b");
    let span = editor.packed().find(b"a", 2).unwrap();
    editor.replace(editor.packed().next_span(span), long.as_bytes());
    assert_eq!(texts(editor.packed()), ["a", &long, "b", "2", "", "3"]);
    editor.remove(editor.packed().find(b"b", 2).unwrap(), 2);
    assert_eq!(texts(editor.packed()), ["a", &long, "", "3"]);
    editor.remove(editor.packed().find(b"", 2).unwrap(), 2);
    editor.remove(editor.packed().find(b"a", 2).unwrap(), 2);
    assert_eq!((editor.packed().len(), texts(editor.packed())), (0, vec![]));
}

#[test]
fn blocks_of_one_length_hide_no_item() {
    // Runs of items of one length alternate with others. Each is found, and reached by index.
    let mut rng = fastrand::Rng::with_seed(1);
    let (mut items, mut editor, mut len) = (vec![Vec::new()], PackedEditor::default(), 3);
    for number in 0..600 {
        len = if rng.u8(..25) == 0 { [3, 4, 9, 254, 255][rng.usize(..5)] } else { len };
        items.push(format!("{number:0len$}").into_bytes());
    }
    items.rotate_left(300);
    editor.begin_items(items.iter().map(Vec::as_slice));
    let packed = editor.packed();
    for (index, item) in items.iter().enumerate() {
        assert_eq!(packed.find_with_index(item, 1).map(|found| found.0), Some(index));
        let as_field = packed.find_with_index(item, 2).map(|found| found.0);
        assert_eq!(as_field, index.is_multiple_of(2).then_some(index));
        assert_eq!(packed.items().nth(index), Some(&item[..]));
    }
    assert_eq!((packed.find(b"0x0", 1), packed.items().nth(700)), (None, None));
}

#[test]
fn seeking_finds_each_equal_item() {
    // Runs of short items consist of bytes that could also be lengths, and have many duplicates.
    let mut rng = fastrand::Rng::with_seed(2);
    for _ in 0..500 {
        let (mut items, mut bytes, mut len) = (Vec::new(), Vec::new(), rng.usize(..11));
        for _ in 0..rng.usize(1..300) {
            len = if rng.u8(..50) == 0 { rng.usize(..11) } else { len };
            items.push((0..len).map(|_| rng.u8(..6)).collect::<Vec<u8>>());
        }
        items.iter().for_each(|item| write_item(&mut bytes, item));
        let wanted = &items[rng.usize(..items.len())];
        let (mut packed, mut model) = (PackedItems::from(&bytes, 0), items.iter());
        while let Some(skipped) = model.position(|item| item == wanted) {
            assert_eq!(packed.seek_item(wanted), Some(skipped));
            assert_eq!(packed.next(), Some(&wanted[..]));
        }
        assert_eq!(packed.seek_item(wanted), None);
    }
}

#[test]
fn only_every_step_is_searched() {
    // A value that equals a field name is not matched.
    let mut editor = PackedEditor::default();
    editor.begin(None);
    for item in [b"field", b"other", b"other", b"value"] {
        editor.push(item);
    }
    let packed = editor.packed();
    let span = packed.find(b"other", 2).unwrap();
    assert_eq!(packed.item(packed.next_span(span)), b"value");
    assert_eq!(packed.find(b"value", 2), None);
    assert!(packed.find(b"value", 1).is_some());
}

#[test]
fn corrupt_packed_values_are_rejected() {
    // Every truncated value, and every change of a length byte, is rejected. Spare bytes are
    // accepted.
    let mut editor = PackedEditor::default();
    editor.begin(None);
    for item in [&b"field"[..], &[7; 300]] {
        editor.push(item);
    }
    let value = editor.bytes.clone();
    assert!(PackedView::is_valid(&value, 2) && !PackedView::is_valid(&value, 4));
    assert!((0..value.len()).all(|len| !PackedView::is_valid(&value[..len], 2)));
    for at in [0, 1, 2, 3, 4, 10, 11, 12, 13, 14] {
        let changed = |by: u8| {
            let mut changed = value.clone();
            changed[at] = changed[at].wrapping_add(by);
            changed
        };
        let is_flag = |by| (at, usize::from(by) << 8) == (SPARE_AT + 1, LONG_ITEMS_FLAG);
        assert!(
            (1..=255).all(|by| PackedView::is_valid(&changed(by), 2) == is_flag(by)),
            "byte {at}"
        );
    }
    let mut spare = vec![0; value.len() + 9];
    editor.write_into(&mut spare);
    assert!(PackedView::is_valid(&spare, 2));
    editor.begin(None);
    assert!(!PackedView::is_valid(&editor.bytes, 2), "a collection is never empty");
}

#[test]
fn spare_bytes_are_no_items() {
    // A value with spare bytes reads as the items that were written into it.
    let mut editor = PackedEditor::default();
    editor.begin(None);
    editor.push(b"item");
    let mut value = vec![7; 30];
    editor.write_into(&mut value);
    let packed = PackedView::new(&value);
    assert_eq!((packed.len(), texts(packed)), (1, vec!["item".to_owned()]));
    editor.begin(Some(packed));
    editor.push(b"two");
    assert_eq!(texts(editor.packed()), ["item", "two"]);
}
