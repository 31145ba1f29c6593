"""Small files that browsers can show."""

import io
import wave

from support.browser import Page
from tools.tests.console.pages import SCRIPT

PIXEL = (  # a GIF
    b"GIF89a\1\0\1\0\x80\0\0\0\0\0\xff\xff\xff!\xf9\4\1\0\0\0\0,\0\0\0\0\1\0\1\0\0\2\2D\1\0;"
)
PDF = b"""%PDF-1.4
1 0 obj <</Type /Catalog /Pages 2 0 R>> endobj
2 0 obj <</Type /Pages /Kids [3 0 R] /Count 1>> endobj
3 0 obj <</Type /Page /Parent 2 0 R /MediaBox [0 0 200 200]>> endobj
trailer <</Root 1 0 R>>
"""
SVG = (
    "<svg xmlns='http://www.w3.org/2000/svg' width='9' height='9'"
    f" onload=\"document.title='run'\">{SCRIPT}</svg>"
).encode()
RECORD_VIDEO = """new Promise((resolve) => {
    const canvas = document.createElement("canvas");
    const context = canvas.getContext("2d");
    const painting = setInterval(() => context.fillRect(0, 0, 99 * Math.random(), 99), 20);
    const recorder = new MediaRecorder(canvas.captureStream(), {mimeType: "video/webm;codecs=vp8"});
    const chunks = [];
    recorder.ondataavailable = ({data}) => {
        chunks.push(data);
        if (new Blob(chunks).size > 500 && recorder.state === "recording") recorder.stop();
    };
    recorder.onstop = async () => {
        clearInterval(painting);
        resolve([...new Uint8Array(await new Blob(chunks).arrayBuffer())]);
    };
    recorder.start(50);
})"""
# By file name: the condition that its preview works.
PREVIEWS = {
    "a.gif": "document.querySelector('.stage img')?.naturalWidth === 1",
    "a.html": "document.querySelector('.stage pre')?.textContent.startsWith('<script>')",
    "a.pdf": "document.querySelector('.stage iframe')?.src.includes('application%2Fpdf')",
    "a.svg": "document.querySelector('.stage img')?.naturalWidth === 9",
    "a.wav": "document.querySelector('.stage audio')?.duration === 1",
    "a.webm": "document.querySelector('.stage video')?.videoWidth > 0",
}


def silence() -> bytes:
    """Return a WAV file of one second."""
    file = io.BytesIO()
    with wave.open(file, "wb") as sound:
        sound.setparams((1, 2, 8000, 0, "NONE", ""))
        sound.writeframes(bytes(16000))
    return file.getvalue()


def sample_files(page: Page) -> dict[str, bytes]:
    """Return the content for each of PREVIEWS. The browser records the video."""
    files = {"a.gif": PIXEL, "a.html": SCRIPT.encode(), "a.pdf": PDF, "a.svg": SVG}
    return files | {"a.wav": silence(), "a.webm": bytes(page.run(RECORD_VIDEO))}


def see_previews(page: Page) -> None:
    """Open each of PREVIEWS in the current folder, and check that no script of a file has run."""
    for name, is_shown in PREVIEWS.items():
        page.click(name)
        page.wait(is_shown)
        page.click("Close")
    assert page.run("document.title") == "zs3"
