//! Draws texts from templates, reproducibly.

/// Placeholders and their alternatives. A template or an alternative refers to one as `{name}`.
type Choices = [(&'static str, &'static [&'static str])];

/// A seeded source of choices.
#[derive(Debug)]
pub struct Grammar {
    random: blake3::OutputReader,
    choices: &'static Choices,
}

impl Grammar {
    /// The same seed gives the same texts.
    #[must_use]
    pub fn new(seed: u64, choices: &'static Choices) -> Self {
        Self { random: blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof(), choices }
    }

    /// Draws one of `choices`.
    pub fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        let mut bytes = [0; 2];
        self.random.fill(&mut bytes);
        choices[usize::from(u16::from_le_bytes(bytes)) % choices.len()]
    }

    /// Replaces each placeholder by one of its alternatives.
    pub fn expand(&mut self, template: &str) -> String {
        let Some((before, rest)) = template.split_once('{') else { return template.to_owned() };
        let (name, after) = rest.split_once('}').expect("a closing brace");
        let (_, choices) = self.choices.iter().find(|(known, _)| *known == name).expect(name);
        let choice = self.pick(choices);
        [before, &self.expand(choice), &self.expand(after)].concat()
    }
}
