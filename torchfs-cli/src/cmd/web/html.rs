//! [`Html`]: markup that consists of constant text and escaped values only, and the elements that all parts use.

use crate::exit::CommandError;
use crate::output::printable;
use std::fmt::{self, Display};

/// Fills each `{}` of constant markup. Every value is escaped, unless it is [`Html`]. Attributes need quotes.
macro_rules! html {
    ($markup:literal $(, $value:expr)* $(,)?) => {
        // `concat!` keeps the markup from capturing a variable, which would not be escaped.
        $crate::cmd::web::html::Html::from_escaped(format_args!(
            concat!($markup) $(, $crate::cmd::web::html::ToMarkup::to_markup(&$value))*
        ))
    };
}

/// A part of a page.
#[derive(Debug, Default)]
pub struct Html(String);

impl Html {
    /// Only for `html!`.
    pub fn from_escaped(markup: fmt::Arguments<'_>) -> Self {
        Html(markup.to_string())
    }

    /// Markup that is part of the program.
    pub fn constant(markup: &'static str) -> Self {
        Html(markup.to_owned())
    }

    pub fn into_markup(self) -> String {
        self.0
    }
}

impl FromIterator<Html> for Html {
    fn from_iter<I: IntoIterator<Item = Html>>(parts: I) -> Self {
        Html(parts.into_iter().map(Html::into_markup).collect())
    }
}

/// A value of `html!`.
pub trait ToMarkup {
    fn to_markup(&self) -> String;
}

impl ToMarkup for Html {
    fn to_markup(&self) -> String {
        self.0.clone()
    }
}

impl<T: Display> ToMarkup for T {
    fn to_markup(&self) -> String {
        let mut markup = String::new();
        for character in printable(self.to_string().as_bytes()).chars() {
            match character {
                '&' => markup.push_str("&amp;"),
                '<' => markup.push_str("&lt;"),
                '>' => markup.push_str("&gt;"),
                '"' => markup.push_str("&quot;"),
                '\'' => markup.push_str("&#39;"),
                other => markup.push(other),
            }
        }
        markup
    }
}

/// A file name as text. Bytes that are not UTF-8 look like `\xff`.
pub fn name_text(name: &[u8]) -> String {
    let mut text = String::new();
    for chunk in name.utf8_chunks() {
        text.push_str(chunk.valid());
        text.push_str(&chunk.invalid().escape_ascii().to_string());
    }
    text
}

pub fn section(title: &str, content: &Html) -> Html {
    html!("<section><h2>{}</h2>{}</section>\n", title, *content)
}

/// A sentence of little weight.
pub fn remark(text: &str) -> Html {
    html!("<p class=\"remark\">{}</p>", text)
}

/// Why a part of the page is missing, as a command would print it.
pub fn failure(failure: &CommandError) -> Html {
    let line = |line: &String| html!("<p class=\"failure\">{}</p>", line.trim_start_matches("torchfs: web: "));
    failure.lines("web").iter().map(line).collect()
}

/// A table. `alignments` has `<` (left) or `>` (right) for each column.
pub fn table(header: &[&str], alignments: &str, rows: impl IntoIterator<Item = Vec<Html>>) -> Html {
    let classes = || alignments.chars().map(|alignment| if alignment == '>' { "number" } else { "text" });
    let titles = header.iter().zip(classes()).map(|(title, class)| html!("<th class=\"{}\">{}</th>", class, title));
    let row = |cells: Vec<Html>| {
        let cells =
            cells.into_iter().zip(classes()).map(|(cell, class)| html!("<td class=\"{}\">{}</td>", class, cell));
        html!("<tr>{}</tr>\n", cells.collect::<Html>())
    };
    html!(
        "<div class=\"scroll\"><table><thead><tr>{}</tr></thead><tbody>{}</tbody></table></div>",
        titles.collect::<Html>(),
        rows.into_iter().map(row).collect::<Html>(),
    )
}

/// The cells of a row of a command's table.
pub fn cells(texts: &[String]) -> Vec<Html> {
    texts.iter().map(|text| html!("{}", text)).collect()
}

/// A bar that shows a part of a whole. `class` chooses its colour.
pub fn bar(part: u64, whole: u64, class: &str) -> Html {
    let percent = (part as f64 * 100.0 / whole.max(1) as f64).min(100.0);
    html!(
        "<svg class=\"bar\" aria-hidden=\"true\"><rect class=\"{}\" width=\"{}%\" height=\"100%\"/></svg>",
        class,
        format!("{percent:.1}"),
    )
}

/// A bar that shows the use of a limit, and changes its colour near it.
pub fn limit_bar(used: u64, limit: u64) -> Html {
    let class = match (u128::from(used) * 100).checked_div(u128::from(limit)) {
        Some(0..80) => "plain",
        Some(80..95) => "warning",
        _ => "bad",
    };
    bar(used, limit, class)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_stay_text_and_markup_is_not_escaped_twice() {
        let name = name_text(b"<b a='\"'>&\n\x1b\xff\xc3\xa4{}");
        let inner = html!("<i title=\"{}\">", name);
        let expected = r#"<p><i title="&lt;b a=&#39;&quot;&#39;&gt;&amp;\n\u{1b}\xffä{}"></p>"#;
        assert_eq!(html!("<p>{}</p>", inner).into_markup(), expected);
    }

    #[test]
    fn a_bar_ends_at_its_limit() {
        for (used, limit, expected) in [
            (1, 4, "\"plain\" width=\"25.0%\""),
            (9, 10, "\"warning\" width=\"90.0%\""),
            (u64::MAX, 4, "\"bad\" width=\"100.0%\""),
            (0, 0, "\"bad\" width=\"0.0%\""),
        ] {
            assert!(limit_bar(used, limit).into_markup().contains(expected), "{used} of {limit}");
        }
    }
}
