//! Changes one value in a TOML file that a person may have edited. Its comments, order and spelling stay.

use toml_edit::{DocumentMut, Item, Key, RawString, TableLike, Value};

/// Why a value cannot be set.
#[derive(Debug, thiserror::Error)]
pub enum SetError {
    /// The file or the new value is not TOML.
    #[error("{0}")]
    Syntax(String),
    /// The file lacks the section.
    #[error("there is no section [{0}]")]
    NoSection(String),
}

/// Returns `text` with `key` set to `value`, which is TOML too. A new key goes last in its section. In a key, `-`
/// and `_` count as the same.
pub fn set(text: &str, section: Option<&str>, key: &str, value: &str) -> Result<String, SetError> {
    let syntax = |error: toml_edit::TomlError| SetError::Syntax(error.message().into());
    let mut file = text.parse::<DocumentMut>().map_err(syntax)?;
    let mut new = value.parse::<Value>().map_err(syntax)?;
    let trailing_comments = raw(Some(file.trailing())).to_owned();
    let has_sections = file.iter().any(|(_, item)| item.is_table());
    let table: &mut dyn TableLike = match section {
        Some(name) => file.get_mut(name).and_then(Item::as_table_like_mut).ok_or(SetError::NoSection(name.into()))?,
        None => file.as_table_mut(),
    };
    // In toml_edit, a *decor* is the comments and blanks around a key or value, and its prefix is the part before it.
    let existing = table.iter_mut().find(|(key_in_file, _)| key_in_file.replace('-', "_") == key.replace('-', "_"));
    if let Some((mut key_in_file, item)) = existing {
        if let Some(old) = item.as_value() {
            // The new value replaces a whole list, so move the comments between its items above the key.
            let above = [raw(key_in_file.leaf_decor().prefix()), &comments_within(old)].concat();
            key_in_file.leaf_decor_mut().set_prefix(above);
            *new.decor_mut() = old.decor().clone();
        }
        *item = new.into();
    } else if has_sections || section.is_some() || trailing_comments.is_empty() {
        table.insert(key, new.into());
    } else {
        // Comments at the end of the file would end up below the new line. Keep them above it, as the key's prefix.
        let mut key = Key::new(key);
        key.leaf_decor_mut()
            .set_prefix(trailing_comments.strip_suffix('\n').unwrap_or(&trailing_comments).to_owned() + "\n");
        table.entry_format(&key).or_insert(new.into());
        file.set_trailing("");
    }
    Ok(file.to_string())
}

fn raw(text: Option<&RawString>) -> &str {
    text.and_then(RawString::as_str).unwrap_or_default()
}

/// The comments between the items of a list, one on each line.
fn comments_within(value: &Value) -> String {
    let Some(list) = value.as_array() else { return String::new() };
    let gaps = list.iter().flat_map(|item| [item.decor().prefix(), item.decor().suffix()]);
    let lines = gaps.chain([Some(list.trailing())]).flat_map(|gap| raw(gap).lines());
    lines.filter_map(|line| Some(format!("{}\n", &line[line.find('#')?..]))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_values_change() {
        let mut text = "# Büro\n'trash-time'='1d' # short\nadvertise = [\n 'a', # home\n]\n# name = 'x'".to_string();
        for key in ["trash_time", "advertise", "name"] {
            text = set(&text, None, key, "\"2d\"").unwrap();
        }
        let expected = "# Büro\n'trash-time'=\"2d\" # short\n# home\nadvertise = \"2d\"\n# name = 'x'\nname = \"2d\"\n";
        assert_eq!(text, expected);
    }

    #[test]
    fn a_key_stays_in_its_section() {
        let text = "[backup]\npaths = ['a#b'] # mine\n\n[check]\npaths = 1\n";
        let text = set(&set(text, Some("backup"), "paths", "[2]").unwrap(), Some("backup"), "tag", "3").unwrap();
        assert_eq!(text, "[backup]\npaths = [2] # mine\ntag = 3\n\n[check]\npaths = 1\n");
        assert!(matches!(set(&text, Some("forget"), "tag", "3"), Err(SetError::NoSection(_))));
    }
}
