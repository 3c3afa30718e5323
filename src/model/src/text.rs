//! Formatting that several kinds of message share.

/// Precedes text that anonymous clients of the API must not read.
pub const PRIVATE_START: &str = "⟦";
/// Follows such text, unless the message has been truncated.
pub const PRIVATE_END: &str = "⟧";

/// Encloses `text` in the brackets whose content the API hides from anonymous clients.
///
/// Brackets and control characters in `text` are replaced, so that it cannot end the enclosure. A
/// message that contains the result may lose its end, but must keep its start.
pub fn mark_private(text: &str) -> String {
    let text = text
        .replace(PRIVATE_START, "[")
        .replace(PRIVATE_END, "]")
        .replace(char::is_control, " ");
    format!("{PRIVATE_START}{text}{PRIVATE_END}")
}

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
