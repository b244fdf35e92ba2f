//! Reads PowerPoint's PPTX files. Each slide is a page, under its title and with the speaker's notes.

use std::collections::HashMap;

use super::Error;
use super::drawing::{self, Drawings};
use super::gaps::{Gap, Gaps};
use super::outline::Block;
use super::package::{Links, Package, Xml, parse};

/// The XML of each layout and its master, by the layout's path. Many slides share one.
#[derive(Default)]
struct Templates(HashMap<String, [String; 2]>);

pub(super) fn read(file: &[u8], gaps: &mut Gaps) -> Result<Vec<Block>, Error> {
    let package = Package::open(file)?;
    let main = package.main()?;
    let links = package.links(&main)?;
    let xml = package.part(&main)?;
    let tree = parse(&xml)?;

    let mut blocks = Vec::new();
    let mut templates = Templates::default();
    let slides = tree
        .root_element()
        .all("sldIdLst")
        .flat_map(|list| list.all("sldId"));
    for (page, entry) in (1..).zip(slides) {
        gaps.page = Some(page);
        blocks.push(Block::Page(page));
        blocks.extend(slide(
            &package,
            links.target(entry, "id")?,
            &mut templates,
            gaps,
        )?);
    }
    Ok(blocks)
}

fn slide(
    package: &Package<'_>,
    path: &str,
    templates: &mut Templates,
    gaps: &mut Gaps,
) -> Result<Vec<Block>, Error> {
    let links = &package.links(path)?;
    let xml = package.part(path)?;
    let tree = parse(&xml)?;
    let slide = tree.root_element();

    let mut blocks = Vec::new();
    let xml = templates.of(package, links)?;
    let trees = [parse(&xml[0])?, parse(&xml[1])?];
    let layouts = &trees.each_ref().map(|tree| tree.root_element());
    Drawings {
        package,
        links,
        layouts,
        gaps,
    }
    .read(slide, &mut blocks)?;
    if slide.attr("show").is_none() || slide.is_set("show") {
        for notes in links.of_kind("notesSlide") {
            drawing::part(package, notes, gaps, &mut blocks)?;
        }
    }
    let comments = package.optional(links, "comments")?;
    gaps.add(
        Gap::Comments,
        parse(&comments)?.root_element().all("cm").count(),
    );
    Ok(blocks)
}

impl Templates {
    fn of(&mut self, package: &Package<'_>, slide: &Links) -> Result<&[String; 2], Error> {
        let path = slide.of_kind("slideLayout").next().unwrap_or("");
        if !self.0.contains_key(path) {
            // They only place the shapes, so a slide is read without them if they are missing.
            let read = |links, kind| {
                package
                    .optional(links, kind)
                    .unwrap_or_else(|_| "<none/>".to_owned())
            };
            let layout = package.links(path)?;
            self.0.insert(
                path.to_owned(),
                [read(slide, "slideLayout"), read(&layout, "slideMaster")],
            );
        }
        Ok(&self.0[path])
    }
}
