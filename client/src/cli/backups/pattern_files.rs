//! Reads the pattern files of `backup --exclude-file`, and words the error for any list file that cannot be read.

use std::fs::File;
use std::path::Path;

use potluck_engine::archive::Pattern;
use potluck_engine::human;
use potluck_engine::local::home::expanded;
use potluck_proto::text::{Text, TextError};

use crate::cli::failure::UsageError;

/// Reads a text file of at most `limit` bytes, in any supported encoding.
fn list(file: &Path, limit: u64) -> Result<Text, TextError> {
    Text::read(File::open(expanded(file.into()))?, limit)
}

/// Returns the error for a list that cannot be read. Invalid contents are a usage error.
pub(crate) fn unreadable(file: &Path, why: TextError) -> anyhow::Error {
    let cause = match why {
        TextError::Read(error) => anyhow::Error::new(error),
        why => UsageError(why.to_string()).into(),
    };
    cause.context(format!("cannot read {}", human::path(file)))
}

/// Longest file of patterns, in bytes.
const FILE_LIMIT: u64 = 4 << 20;

/// Reads one pattern per line. Each pattern remembers its file and line, for warnings.
pub(crate) fn patterns_in(file: &Path) -> anyhow::Result<Vec<Pattern>> {
    let read = || {
        let list = list(file, FILE_LIMIT)?;
        let lines = list.lines().map(|line| {
            // Reject a line that is not valid UTF-8.
            line.as_str()?;
            Ok(Pattern {
                text: String::from_utf8_lossy(line.raw).into(),
                line: Some((human::path(file), line.number)),
                is_path: false,
            })
        });
        lines.collect::<Result<_, _>>()
    };
    read().map_err(|why| unreadable(file, why))
}
