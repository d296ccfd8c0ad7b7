//! Escapes names and servers' text for logs, errors and the CLI.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

/// Escapes unprintable and `special` characters as in a Python literal, and invalid UTF-8 as `\xff`. A hash replaces
/// anything beyond `limit` characters. If the backslash is `special`, different texts give different results.
pub(crate) fn escape(text: &[u8], special: &str, limit: usize) -> String {
    let escape_char = |character: char| match u32::from(character) {
        _ if special.contains(character) || "\t\n\r".contains(character) => character.escape_default().to_string(),
        code @ (..0x20 | 0x7f) => format!("\\x{code:02x}"),
        // `escape_debug` knows what is printable, but also escapes a combining mark that starts a string.
        code if code < 0x80 || format!(" {character}").escape_debug().count() == 2 => character.into(),
        code @ ..0x1_0000 => format!("\\u{code:04x}"),
        code => format!("\\U{code:08x}"),
    };
    let mut characters = text.utf8_chunks().flat_map(|chunk| {
        chunk.valid().chars().map(escape_char).chain(chunk.invalid().iter().map(|byte| format!("\\x{byte:02x}")))
    });
    let shown: String = characters.by_ref().take(limit).collect();
    let hasher = BuildHasherDefault::<DefaultHasher>::new();
    if characters.next().is_some() { format!("{shown}...{:016x}", hasher.hash_one(text)) } else { shown }
}
