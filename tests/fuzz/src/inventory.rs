//! What nodes say that they hold, the saved holders, and the counts that the verdict reads.
//!
//! The input is a row of parts, each after a byte for its kind and one for its length.

/// Takes any bytes.
pub fn run(data: &[u8]) {
    _ = parse(data);
}

/// Returns whether every part was accepted.
#[must_use]
pub fn parse(mut data: &[u8]) -> bool {
    let mut parts = Vec::new();
    while let [kind, len, rest @ ..] = data {
        let (part, next) = rest.split_at(rest.len().min(usize::from(*len)));
        parts.push((*kind, part));
        data = next;
    }
    let Ok(folder) = tempfile::tempdir() else { panic!("no temporary folder") };
    potluck_node::parse_inventory(folder.path(), &parts)
}
