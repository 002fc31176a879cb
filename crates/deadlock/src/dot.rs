//! Writes a directed graph in the DOT language of Graphviz.

/// A directed graph whose vertices are numbered.
#[derive(Default)]
pub(crate) struct Dot {
    lines: String,
}

impl Dot {
    pub(crate) fn vertex(&mut self, id: usize, label: &str, is_highlighted: bool) {
        let color = if is_highlighted { ", color=red" } else { "" };
        self.lines.push_str(&format!("  {id} [label={}{color}];\n", quote(label)));
    }

    pub(crate) fn edge(&mut self, from: usize, to: usize, label: &str, is_dashed: bool) {
        let style = if is_dashed { ", style=dashed" } else { "" };
        self.lines.push_str(&format!("  {from} -> {to} [label={}{style}];\n", quote(label)));
    }

    pub(crate) fn finish(self) -> String {
        format!("digraph waits {{\n  node [shape=box];\n{}}}\n", self.lines)
    }
}

/// Quotes and escapes a label, because Graphviz interprets backslash sequences and HTML entities in it.
fn quote(text: &str) -> String {
    let mut quoted = String::from('"');
    for character in text.chars() {
        match character {
            '"' => quoted.push_str("\\\""),
            '\\' => quoted.push_str("\\\\"),
            '\n' => quoted.push_str("\\n"),
            '&' => quoted.push_str("&amp;"),
            control if control.is_control() => quoted.push(' '),
            other => quoted.push(other),
        }
    }
    quoted + "\""
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_are_escaped() {
        let mut dot = Dot::default();
        dot.vertex(0, "select \"a\\N\"\r\n&lt; é \\", true);
        dot.edge(0, 1, "\"]; x", true);
        let expected = r#"digraph waits {
  node [shape=box];
  0 [label="select \"a\\N\" \n&amp;lt; é \\", color=red];
  0 -> 1 [label="\"]; x", style=dashed];
}
"#;
        assert_eq!(dot.finish(), expected);
    }
}
