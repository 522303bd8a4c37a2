//! Parses the YAML of the configuration file of `multiraft etcd`.
//!
//! As in etcd, only the first document is read, `<<` merges mappings, and a repeated key replaces the earlier one.
//!
//! Scalars are kept as text, because the type of a value depends on its field.

use std::collections::BTreeMap;
use std::rc::Rc;

use libyaml_safer::{EventData as Event, Parser, ScalarStyle};

/// Upper bound for the nesting of collections, so that the recursive parser cannot overflow the stack.
const MAX_DEPTH: usize = 64;

pub(super) type Fields = BTreeMap<String, Rc<Value>>;

#[derive(Debug)]
pub(super) enum Value {
    Null,
    Text(String),
    List(Vec<Rc<Value>>),
    Mapping(Fields),
}

impl Value {
    /// Returns the fields of a mapping. A null value counts as an empty mapping.
    pub fn fields(&self) -> Result<Fields, String> {
        match self {
            Self::Mapping(fields) => Ok(fields.clone()),
            Self::Null => Ok(Fields::new()),
            Self::Text(_) | Self::List(_) => Err("write fields, as in `name: value`".to_owned()),
        }
    }

    fn scalar(&self) -> Option<&str> {
        match self {
            Self::Null => Some(""),
            Self::Text(text) => Some(text),
            Self::List(_) | Self::Mapping(_) => None,
        }
    }

    /// Returns a scalar, or a list of scalars joined with commas, as the value of a flag. Returns `None` for other values.
    pub fn text(&self) -> Option<String> {
        if let Self::List(items) = self {
            let items: Option<Vec<_>> = items.iter().map(|item| item.scalar()).collect();
            return Some(items?.join(","));
        }
        self.scalar().map(str::to_owned)
    }
}

/// Returns the top-level fields of the first document in `text`.
pub(super) fn parse(text: &str) -> Result<Fields, String> {
    // A line break is appended, because the parser panics if a block scalar ends without one.
    let (text, mut parser) = (format!("{text}\n"), Parser::new());
    parser.set_input(text.as_bytes());
    let mut reader = Reader {
        parser,
        anchors: BTreeMap::new(),
    };
    let document = reader
        .next(0)
        .map_err(|error| format!("not valid YAML: {error}"))?;
    document.map_or(Ok(Fields::new()), |document| document.fields())
}

/// Builds values from the parser's events.
struct Reader<'a> {
    parser: Parser<&'a [u8]>,
    /// The values that have an anchor (`&name`), to which a later alias (`*name`) can refer.
    anchors: BTreeMap<String, Rc<Value>>,
}

impl Reader<'_> {
    /// Parses the next value. Returns `None` at the end of the enclosing collection.
    fn next(&mut self, depth: usize) -> Result<Option<Rc<Value>>, String> {
        if depth > MAX_DEPTH {
            return Err(format!("it is nested more than {MAX_DEPTH} levels deep"));
        }
        let event = self.parser.parse().map_err(|error| error.to_string())?;
        let (value, anchor) = match event.data {
            Event::StreamStart { .. } | Event::DocumentStart { .. } => return self.next(depth),
            Event::StreamEnd
            | Event::DocumentEnd { .. }
            | Event::SequenceEnd
            | Event::MappingEnd => return Ok(None),
            Event::Alias { anchor } => {
                let anchored = self.anchors.get(&anchor).cloned();
                return anchored
                    .map(Some)
                    .ok_or_else(|| format!("the anchor `{anchor}` is unknown"));
            }
            Event::Scalar {
                value,
                style,
                anchor,
                tag,
                ..
            } => {
                let looks_null = style == ScalarStyle::Plain
                    && ["", "~", "null", "Null", "NULL"].contains(&&*value);
                // A tag has the form `tag:yaml.org,2002:null`, and its last part names the type.
                match tag.as_ref().and_then(|tag| tag.rsplit(':').next()) {
                    Some("binary") => return Err("write text in place of !!binary".to_owned()),
                    Some("null") | None if looks_null => (Value::Null, anchor),
                    Some(_) | None => (Value::Text(value), anchor),
                }
            }
            Event::SequenceStart { anchor, .. } => (Value::List(self.items(depth)?), anchor),
            Event::MappingStart { anchor, .. } => {
                (Value::Mapping(mapping(&self.items(depth)?)?), anchor)
            }
        };
        let value = Rc::new(value);
        self.anchors
            .extend(anchor.map(|anchor| (anchor, Rc::clone(&value))));
        Ok(Some(value))
    }

    fn items(&mut self, depth: usize) -> Result<Vec<Rc<Value>>, String> {
        std::iter::from_fn(|| self.next(depth + 1).transpose()).collect()
    }
}

/// Builds a mapping from alternating keys and values.
fn mapping(keys_and_values: &[Rc<Value>]) -> Result<Fields, String> {
    let mut fields = Fields::new();
    for [key, value] in keys_and_values.as_chunks().0 {
        match (key.scalar().ok_or("a key must be text")?, &**value) {
            ("<<", Value::List(merged)) => {
                // An earlier mapping in the list takes precedence, so it is applied last.
                for source in merged.iter().rev() {
                    fields.extend(source.fields()?);
                }
            }
            ("<<", merged) => fields.extend(merged.fields()?),
            (key, _) => drop(fields.insert(key.to_owned(), Rc::clone(value))),
        }
    }
    Ok(fields)
}
