// The page "How requests are signed" shows each step of a recent request's signature.

const LOGGED_REQUESTS = 30;

/** Add a request and its response to the top of the menu. */
function logRequest({ request, response }) {
  const text = `${response.status} ${request.method} ${requestTarget(request)}`;
  $("request").prepend(element("option", { request, response, selected: true }, text));
  $("request").item(LOGGED_REQUESTS)?.remove();
  renderSigningPage();
}

function clearSigningPage() {
  for (const node of $("signing-page").querySelectorAll("select, pre")) {
    node.replaceChildren();
  }
}

/** Return the nodes of a text in which each of `values` has its own color. */
function colored(text, values) {
  const parts = text.split(new RegExp(`\\b(${values.join("|")})\\b`));
  return parts.map((part) => {
    if (!values.includes(part)) {
      return part;
    }
    const hue = values.indexOf(part) * 45;
    return element("span", { style: `background: hsl(${hue} 90% 50% / 0.25)` }, part);
  });
}

function headerLines(headers) {
  return [...new Headers(headers)].map(([name, value]) => `${name}: ${value}`).join("\n");
}

/** If the server rejected the signature, mark the lines that differ from the server's version. */
function canonicalRequestNodes(request, response, values) {
  const serverLines = textOf(response.xml, "CanonicalRequest")?.split("\n");
  return request.canonicalRequest.split("\n").flatMap((line, i) => {
    if (serverLines && line !== serverLines[i]) {
      return element("mark", {}, `${line}\nOn the server: ${serverLines[i]}\n`);
    }
    return colored(`${line}\n`, values);
  });
}

function signingKeyLines({ scope, signingKeys }) {
  const lines = scope.map((word, i) => {
    const previousKey = i === 0 ? '"AWS4" + secret' : `key ${i}`;
    return `key ${i + 1} = HMAC(${previousKey}, "${word}") = ${hex(signingKeys[i])}`;
  });
  return lines.join("\n");
}

function renderSigningPage() {
  const [option] = $("request").selectedOptions;
  if ($("signing-page").hidden || !option) {
    return;
  }
  const { request, response } = option;
  const { headers, scope, signedHeaders, payloadHash, signature } = request;
  const values = [headers["x-amz-date"], ...scope, signedHeaders, payloadHash, signature];
  const texts = {
    "string-to-sign": request.stringToSign,
    "signing-keys": signingKeyLines(request),
    signature,
    sent: `${request.method} ${requestTarget(request)}\n${headerLines(headers)}`,
  };
  $("canonical-request").replaceChildren(...canonicalRequestNodes(request, response, values));
  for (const [id, text] of Object.entries(texts)) {
    $(id).replaceChildren(...colored(text, values));
  }
  const head = `${response.status}\n${headerLines(response.headers)}`;
  $("received").textContent = `${head}\n\n${response.text}`;
}

s3Events.addEventListener("response", (event) => credentials && logRequest(event.detail));
$("request").onchange = renderSigningPage;
$("close-signing").onclick = () => history.back();
