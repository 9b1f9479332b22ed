// Starts Pyodide (Python in the browser), and runs playground/page.py in it.

const DOWNLOADS = ["sources.zip", "pyodide/pyodide.asm.wasm", "pyodide/pyodide.asm.mjs", "pyodide/python_stdlib.zip"];

/** Return a proxy of a Python `Page`. `onProgress` receives a status text, and the fraction done if that is known. */
export async function startPage(onProgress) {
  onProgress("Downloading Python…");
  // Pyodide reports no progress, so fetch its large files first. It can then take them from the browser's cache.
  const responses = await Promise.all(DOWNLOADS.map((path) => fetch(path, { cache: "no-cache" })));
  const total = responses.reduce((sum, response) => sum + Number(response.headers.get("Content-Length")), 0);
  let received = 0;
  const transform = (chunk, stream) => {
    received += chunk.length;
    // If the server compresses the files, Content-Length is too small or missing, so the fraction may be unknown.
    onProgress(`Downloading Python… ${Math.round(received / 1e6)} MB`, received <= total ? received / total : undefined);
    stream.enqueue(chunk);
  };
  const [sources] = await Promise.all(responses.map((response) => {
    if (!response.ok) throw new Error(`${response.url} answers ${response.status}`);
    return new Response(response.body.pipeThrough(new TransformStream({ transform }))).arrayBuffer();
  }));

  onProgress("Starting Python…");
  const { loadPyodide } = await import("./pyodide/pyodide.mjs");
  const pyodide = await loadPyodide();
  onProgress("Starting the nodes…");
  pyodide.unpackArchive(sources, "zip");
  return pyodide.runPythonAsync("from playground.page import Page; Page()");
}
