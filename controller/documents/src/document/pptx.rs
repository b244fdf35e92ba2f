//! Reads PowerPoint's PPTX files. Each slide is a page, under its title and with the speaker's notes.

use std::collections::HashMap;

use super::Error;
use super::drawing::{self, DrawingMlReader};
use super::outline::ParsedBlock;
use super::package::{OpcRelationships, XmlNodeExt, ZipPackage, parse};
use super::warnings::{WarningCollector, WarningKind};

/// The XML of each layout and its master, by the layout's path. Many slides share one.
#[derive(Default)]
struct SlideLayoutCache(HashMap<String, [String; 2]>);

pub(super) fn read(
    file: &[u8],
    warnings: &mut WarningCollector,
) -> Result<Vec<ParsedBlock>, Error> {
    let package = ZipPackage::open(file)?;
    let main = package.main_part_path()?;
    let relationships = package.relationships(&main)?;
    let xml = package.read_xml(&main)?;
    let tree = parse(&xml)?;

    let mut blocks = Vec::new();
    let mut layout_cache = SlideLayoutCache::default();
    let slides = tree
        .root_element()
        .children_named("sldIdLst")
        .flat_map(|list| list.children_named("sldId"));
    for (page, entry) in (1..).zip(slides) {
        warnings.page = Some(page);
        blocks.push(ParsedBlock::StandalonePage(page));
        blocks.extend(read_slide(
            &package,
            relationships.target(entry, "id")?,
            &mut layout_cache,
            warnings,
        )?);
    }
    Ok(blocks)
}

fn read_slide(
    package: &ZipPackage<'_>,
    path: &str,
    layout_cache: &mut SlideLayoutCache,
    warnings: &mut WarningCollector,
) -> Result<Vec<ParsedBlock>, Error> {
    let relationships = &package.relationships(path)?;
    let xml = package.read_xml(path)?;
    let tree = parse(&xml)?;
    let slide = tree.root_element();

    let mut blocks = Vec::new();
    let xml = layout_cache.get_or_load(package, relationships)?;
    let trees = [parse(&xml[0])?, parse(&xml[1])?];
    let layouts = &trees.each_ref().map(|tree| tree.root_element());
    DrawingMlReader {
        package,
        relationships,
        layouts,
        warnings,
    }
    .read(slide, &mut blocks)?;
    if slide.attr("show").is_none() || slide.is_set("show") {
        for notes in relationships.of_kind("notesSlide") {
            drawing::read_part(package, notes, warnings, &mut blocks)?;
        }
    }
    let comments = package.read_optional_xml(relationships, "comments")?;
    warnings.add(
        WarningKind::Comments,
        parse(&comments)?
            .root_element()
            .children_named("cm")
            .count(),
    );
    Ok(blocks)
}

impl SlideLayoutCache {
    fn get_or_load(
        &mut self,
        package: &ZipPackage<'_>,
        slide_links: &OpcRelationships,
    ) -> Result<&[String; 2], Error> {
        let path = slide_links.of_kind("slideLayout").next().unwrap_or("");
        if !self.0.contains_key(path) {
            // The layout and the master only position the shapes, so a slide is read without them if they are missing.
            let read = |relationships, kind| {
                package
                    .read_optional_xml(relationships, kind)
                    .unwrap_or_else(|_| "<none/>".to_owned())
            };
            let layout = package.relationships(path)?;
            self.0.insert(
                path.to_owned(),
                [
                    read(slide_links, "slideLayout"),
                    read(&layout, "slideMaster"),
                ],
            );
        }
        Ok(&self.0[path])
    }
}
