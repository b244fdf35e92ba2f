//! Holds the decoders against Pillow, on the files of `tests/golden/image_files.py`, and damages those files.

use std::path::Path;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::document::scan;

struct Case {
    name: String,
    file: Vec<u8>,
    expected: DecodedPicture,
    tolerance: u8,
}

fn golden(name: &str) -> Vec<u8> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/golden/image_files");
    std::fs::read(folder.join(name)).unwrap()
}

fn ppm(name: &str) -> DecodedPicture {
    let file = golden(name);
    let parts: Vec<_> = file.splitn(5, u8::is_ascii_whitespace).collect();
    let [width, height] = [1, 2].map(|at| str::from_utf8(parts[at]).unwrap().parse().unwrap());
    DecodedPicture {
        size: ImageSize { width, height },
        rgb: parts[4].to_vec(),
    }
}

fn cases(index: &str) -> Vec<Case> {
    let case = |line: &str| {
        let words: Vec<_> = line.split(' ').collect();
        Case {
            name: words[0].to_owned(),
            file: golden(words[0]),
            expected: ppm(words[1]),
            tolerance: words[2].parse().unwrap(),
        }
    };
    let index = String::from_utf8(golden(index)).unwrap();
    index.lines().map(case).collect()
}

impl Case {
    fn mismatch(&self, picture: &DecodedPicture) -> Option<String> {
        let pairs = picture.rgb.iter().zip(&self.expected.rgb);
        let difference = pairs.map(|(a, b)| a.abs_diff(*b)).max().unwrap();
        (picture.size != self.expected.size || difference > self.tolerance)
            .then(|| format!("{}: {:?}, off by {difference}", self.name, picture.size))
    }
}

fn refusal(file: &[u8]) -> String {
    decode(file).err().expect("it is refused").to_string()
}

/// Replaces the bytes that begin `skip` after the start of `mark`.
fn patched(name: &str, mark: &[u8], skip: usize, bytes: &[u8]) -> Vec<u8> {
    let mut file = golden(name);
    let at = file.windows(mark.len()).position(|seen| seen == mark);
    file[at.unwrap() + skip..][..bytes.len()].copy_from_slice(bytes);
    file
}

#[test]
fn twelve_bits_in_sixteen_are_refused() {
    for name in ["12-in-16.png", "12-in-16.tif"] {
        assert!(
            refusal(&golden(name)).contains("12 of its 16 bits"),
            "{name}"
        );
    }
}

#[test]
fn every_kind_of_file_has_the_pixels_that_pillow_sees() {
    let wrong = |case: &Case| match decode(&case.file) {
        Ok(picture) => case.mismatch(&picture),
        Err(error) => Some(format!("{}: {error}", case.name)),
    };
    let wrong: Vec<_> = cases("images.txt").iter().filter_map(wrong).collect();
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn a_scanned_page_of_a_pdf_has_the_pixels_that_went_into_it() {
    let wrong = |case: &Case| match scan::page_to_png(&case.file, 1) {
        Ok(png) => case.mismatch(&decode(&png.expect(&case.name)).unwrap()),
        Err(error) => Some(format!("{}: {error}", case.name)),
    };
    let wrong: Vec<_> = cases("scans.txt").iter().filter_map(wrong).collect();
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn a_scan_that_is_cut_off_within_a_pdf_is_refused() {
    let is_read = |name: &&str| scan::page_to_png(&golden(name), 1).is_ok();
    let mut names = vec!["cut-jpeg.pdf", "cut-ccitt.pdf", "cut-flate.pdf"];
    names.retain(is_read);
    assert!(names.is_empty(), "{names:?}");
}

#[test]
fn a_scan_in_any_coding_is_refused_without_the_end_of_its_last_picture_or_mask() {
    let is_read = |case: &Case| {
        let mut file = case.file.clone();
        let end = file.windows(10).rposition(|seen| seen == b"\nendstream");
        // The blanks keep the other objects in their places.
        let tail = &mut file[end.unwrap() - 40..][..50];
        tail[..40].fill(b' ');
        tail.rotate_left(40);
        scan::page_to_png(&file, 1).is_ok()
    };
    let read = cases("scans.txt").into_iter().filter(is_read);
    let names: Vec<_> = read.map(|case| case.name).collect();
    assert!(names.is_empty(), "{names:?}");
}

#[test]
fn a_file_that_is_cut_off_is_refused_unless_all_of_its_pixels_are_there() {
    let wrong = |case: &Case| {
        let lengths = (0..case.file.len()).rev();
        let sampled = lengths.clone().take(16).chain(lengths.step_by(13));
        sampled.into_iter().find_map(|length| {
            let mismatch = case.mismatch(&decode(&case.file[..length]).ok()?)?;
            Some(format!("{length} bytes of {mismatch}"))
        })
    };
    let wrong: Vec<_> = cases("images.txt").iter().filter_map(wrong).collect();
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn a_jpeg_with_a_hole_is_refused_although_it_has_its_end() {
    for name in ["phone.jpg", "progressive.jpg", "restarts.jpg", "L.jpg"] {
        let mut file = golden(name);
        file.drain(file.len() - 40..file.len() - 2);
        assert!(refusal(&file).contains("damaged or cut off"), "{name}");
    }
}

#[test]
fn a_jpeg_without_one_of_its_restart_intervals_is_refused() {
    let mut file = golden("restarts.jpg");
    let place = |marker| file.windows(2).rposition(|seen| seen == [0xff, marker]);
    file.drain(place(0xd2).unwrap()..place(0xd3).unwrap());
    assert!(refusal(&file).contains("damaged or cut off"));
}

#[test]
fn a_progressive_jpeg_without_its_last_scan_is_refused() {
    let mut file = golden("progressive.jpg");
    let scan = file.windows(2).rposition(|seen| seen == b"\xff\xda");
    file.drain(scan.unwrap()..file.len() - 2);
    assert!(refusal(&file).contains("damaged or cut off"));
}

#[test]
fn a_jpeg_in_a_pdf_may_lack_its_end_and_its_height() {
    let file = golden("L.jpg");
    check_jpeg(&file[..file.len() - 2], 21).unwrap();
    for height in [[0; 2], [0xff; 2]] {
        let mut file = patched("L.jpg", b"\xff\xc0", 5, &height);
        file.splice(file.len() - 2.., *b"\xff\xdc\0\x04\0\x15\xff\xd9");
        check_jpeg(&file, 21).unwrap();
    }
}

#[test]
fn random_damage_causes_no_panic_and_no_wrong_pixel_in_a_png() {
    for (seed, case) in (0..).zip(cases("images.txt")) {
        let mut random = StdRng::seed_from_u64(seed);
        for round in 0..40 {
            let mut file = case.file.clone();
            let at = random.random_range(0..file.len());
            file[at] ^= 1 << random.random_range(0..8);
            let decoded = std::panic::catch_unwind(|| decode(&file).ok());
            let place = format!("{}, seed {seed}, round {round}", case.name);
            if let Some(picture) = decoded.expect(&place) {
                assert_eq!(picture.rgb.len(), 3 * picture.size.pixels(), "{place}");
                if case.name.ends_with(".png") {
                    assert_eq!(case.mismatch(&picture), None, "{place}");
                }
            }
        }
    }
}

#[test]
fn too_many_pixels_are_refused_by_the_header_alone() {
    let side = 20_000_u16;
    let big = side.to_be_bytes();
    let little = side.to_le_bytes();
    let mut png = patched("L.png", b"IHDR", 4, &[[0; 2], big, [0; 2], big].concat());
    let mut checksum = flate2::Crc::new();
    checksum.update(&png[12..29]);
    png[29..33].copy_from_slice(&checksum.sum().to_be_bytes());
    let mut tiff = patched("g4.tif", b"\0\x01\x03\0", 8, &little);
    for tag in [b"\x01\x01\x03\0", b"\x16\x01\x03\0"] {
        let at = tiff.windows(4).position(|seen| seen == tag).unwrap();
        tiff[at + 8..][..2].copy_from_slice(&little);
    }

    for file in [
        png,
        tiff,
        patched("L.jpg", b"\xff\xc0", 5, &[big, big].concat()),
        patched("palette.gif", b"GIF", 6, &[little, little].concat()),
        patched("L.bmp", b"BM", 18, &[little, [0; 2], little].concat()),
        patched("animated.webp", b"VP8X", 12, b"\x1f\x4e\0\x1f\x4e\0"),
    ] {
        assert_eq!(
            refusal(&file),
            "the image has 20000 x 20000 pixels, and the limit is 128 million; scale it down"
        );
    }
    assert!(ImageFormat::Jpeg.check_size((12_032, 9_024), 32).is_ok());
    let deep = ImageFormat::Png.check_size((12_032, 9_024), 48);
    assert!(matches!(deep, Err(Error::SamplesTooLarge)));
}

#[test]
fn a_long_file_is_refused_by_its_length() {
    let mut file = golden("phone.jpg");
    file.resize(MAX_IMAGE_FILE_BYTES, 0);
    assert_eq!(check_start(&file).unwrap(), "image/jpeg");
    file.push(0);
    assert!(matches!(check_start(&file), Err(Error::FileTooLarge)));
}

#[test]
fn each_page_of_a_tiff_can_be_read_but_not_as_one_image() {
    let file = golden("three-pages.tif");
    assert!(refusal(&file).starts_with("the TIFF has 3 pages"));
    let first = ppm("1.png.ppm");
    assert!(decode_page(&file, 1).unwrap() == first);
    assert!(decode_page(&file, 3).unwrap() == first.apply_orientation(3));
    assert!(decode_page(&file, 4).is_err());
}

#[test]
fn other_formats_are_refused_by_name() {
    for (file, name) in [
        (&b"\0\0\0\x18ftypheic\0\0\0\0mif1heic"[..], "a HEIC image"),
        (b"\0\0\0\x1cftypavif\0\0\0\0avifmif1", "an AVIF image"),
        (b"<?xml version='1.0'?>\n<svg xmlns=''/>", "an SVG drawing"),
        (b"%PDF-1.7\n", "a PDF"),
        (b"BMI is weight by height squared", "no PNG, JPEG"),
        (b"", "empty"),
    ] {
        assert!(
            refusal(file).starts_with(&format!("the file is {name}")),
            "{name}"
        );
    }
}
