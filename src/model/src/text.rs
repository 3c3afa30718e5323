//! Formatting that several kinds of message share.

/// Joins the first `shown` items and counts the others, as in `a, b and 3 more`. Without items, the
/// result is empty.
pub fn list_first(shown: usize, items: impl IntoIterator<Item: ToString>) -> String {
    let mut items = items.into_iter();
    let first = items.by_ref().take(shown);
    let first: Vec<_> = first.map(|item| item.to_string()).collect();
    let listed = first.join(", ");

    match items.count() {
        0 => listed,
        others => format!("{listed} and {others} more"),
    }
}
