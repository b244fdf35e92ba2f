//! Applies a word list to the texts of a request, and refuses those whose escapes are nested too deeply.
//!
//! A text with a blocked or refused term is replaced as a whole, so that it reaches no model, now or in a
//! later turn of a stored conversation. It stops the request only if it is new.

use izar_common::id::TurnId;
use izar_state::filter::{Findings, Labels, Pseudonyms, Screen, Side, Syntax, check_depth};

use super::Reach;
use super::walk::{Age, Form, Place, Texts};
use crate::aside::aside;
use crate::error::Error;
use crate::guards::Veil;
use crate::screening::Screening;

/// Checking this much takes about a millisecond. More would delay the streams of other requests.
const INLINE_BYTES: usize = 128 << 10;

/// A word list while it checks one request.
pub struct Masker {
    pub screening: Screening,
    /// Set if the request leaves the site, and the list pseudonymizes.
    pub pseudonyms: Option<Pseudonyms>,
    labels: Labels,
    reach: Reach,
}

/// What a list makes of one text.
enum Outcome {
    Same,
    Changed(String),
    Stopped,
}

/// Returns the fields of which something was withheld.
pub fn apply(mut masker: Option<&mut Masker>, texts: &mut Texts<'_>) -> Result<Vec<String>, Error> {
    let is_long = texts.bytes() > INLINE_BYTES;
    let mut withheld = Vec::new();
    let mut work = || {
        // A value comes back in the spelling that was seen first, so exact ones go first.
        if let Some(masker) = masker
            .as_deref_mut()
            .filter(|one| one.reach == Reach::Provider)
        {
            texts.visit(&mut |place, text| {
                Ok(masker.exact(place, text)?.text(place, &mut withheld))
            })?;
        }
        texts.visit(&mut |place, text| {
            let outcome = match (check_depth(text), &mut masker) {
                // The client could not repair it.
                (Err(_), _) if place.age == Age::Stored => Outcome::Stopped,
                (Err(error), _) => {
                    return Err(Error::invalid(
                        place.field,
                        format!("`{}`: {error}", place.field),
                    ));
                }
                (Ok(()), Some(masker)) if !is_exact(place.form) => masker.check(place, text),
                (Ok(()), _) => Outcome::Same,
            };
            Ok(outcome.text(place, &mut withheld))
        })
    };
    match is_long {
        true => aside(work)?,
        false => work()?,
    }
    Ok(withheld)
}

fn syntax(form: Form) -> Syntax {
    match form {
        Form::Result | Form::Arguments => Syntax::Json,
        Form::Prose | Form::Exact | Form::ExactNumber => Syntax::Plain,
    }
}

fn is_exact(form: Form) -> bool {
    matches!(form, Form::Exact | Form::ExactNumber)
}

impl Masker {
    pub fn new(screening: Screening, labels: Labels, reach: Reach) -> Box<Self> {
        let pseudonymizes = reach == Reach::Provider && screening.list.pseudonymizes();
        Box::new(Self {
            screening,
            pseudonyms: pseudonymizes.then(fresh_pseudonyms),
            labels,
            reach,
        })
    }

    /// The same list as a local model meets it, with nothing found yet.
    pub fn on_site(&self) -> Box<Self> {
        let screening = Screening {
            list: self.screening.list.clone(),
            findings: Findings::default(),
            ..self.screening
        };
        Self::new(screening, self.labels.clone(), Reach::Site)
    }

    /// What hides the rest from a guard. Its table is its own, so it cannot undo the prompt's placeholders.
    pub fn veil(&self) -> Veil {
        Veil {
            list: self.screening.list.clone(),
            labels: self.labels.clone(),
            pseudonyms: self.pseudonyms.is_some().then(fresh_pseudonyms),
        }
    }

    fn check(&mut self, place: Place<'_>, text: &str) -> Outcome {
        if text.is_empty() {
            return Outcome::Same;
        }
        let may_stop = place.age == Age::New && self.screening.stop().is_none();
        let Screening { list, findings, .. } = &mut self.screening;
        let mut apart = Findings::default();
        let found = if may_stop { &mut *findings } else { &mut apart };

        let screen = Screen::new(list.clone(), Side::Input, syntax(place.form));
        let masked = screen.prompt(text, &self.labels, self.pseudonyms.as_mut(), found);
        let is_stopped = found.stop(list).is_some();
        if !may_stop {
            findings.add(&apart);
        }
        match is_stopped {
            true => Outcome::Stopped,
            false if masked == text => Outcome::Same,
            false => Outcome::Changed(masked),
        }
    }

    /// An exact value may leave only if it would come back as it is.
    fn exact(&mut self, place: Place<'_>, text: &str) -> Result<Outcome, Error> {
        if !is_exact(place.form) {
            return Ok(Outcome::Same);
        }
        let outcome = self.check(place, text);
        let Outcome::Changed(changed) = &outcome else {
            return Ok(outcome);
        };
        let comes_back = |all: &Pseudonyms| all.restore(changed, Syntax::Plain) == text;
        if place.form == Form::Exact && self.pseudonyms.as_ref().is_some_and(comes_back) {
            return Ok(outcome);
        }
        let detail = "it has a name or a value that this project's word list masks, so it cannot go to a hosted model";
        Err(Error::unsupported(place.field, detail))
    }
}

impl Outcome {
    /// The new text, if there is one. Notes the field of an earlier text that is withheld.
    fn text(self, place: Place<'_>, withheld: &mut Vec<String>) -> Option<String> {
        let field = match (self, place.age) {
            (Self::Same, _) => return None,
            (Self::Changed(text), _) => return Some(text),
            // The request goes no further, but its schemas must stay readable until it is recorded.
            (Self::Stopped, Age::New) if is_exact(place.form) => return None,
            (Self::Stopped, Age::New) => None,
            (Self::Stopped, Age::Earlier) => Some(place.field),
            (Self::Stopped, Age::Stored) => Some("stored_turns"),
        };
        if let Some(field) = field.filter(|field| !withheld.iter().any(|known| known == field)) {
            withheld.push(field.to_owned());
        }
        let stand_in = match place.form {
            Form::Prose | Form::Result => "*",
            Form::Arguments => "{}",
            Form::Exact | Form::ExactNumber => "withheld",
        };
        Some(stand_in.to_owned())
    }
}

/// No input can know their tag, so look-alikes stay text.
fn fresh_pseudonyms() -> Pseudonyms {
    Pseudonyms::new(TurnId::random(0).seed())
}
