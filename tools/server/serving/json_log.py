"""The request log as JSON, for --log-format."""

import json

from zs3 import (
    LogFormat,
    Request,
    Response,
    iso_date,
    log_text,
    logged_reason,
    logged_target,
    unix_time,
)


def log_json(request: Request, response: Response, length: int, seconds: float) -> str:
    """Return a log line with the same data as log_text, in JSON."""
    now = unix_time()
    return json.dumps(
        {
            "time": iso_date(int(now)).replace(".000Z", f".{int(now * 1000) % 1000:03d}Z"),
            "client": request.client,
            "access_key": request.credential.access or None,
            "method": request.method,
            "target": logged_target(request),
            "status": response.status,
            "error": response.error or None,
            "bytes": length,
            "seconds": round(seconds, 6),
            "agent": request.header("user-agent"),
            "request_id": request.id,
            "reason": logged_reason(response) or None,
        }
    )


LOG_FORMATS: dict[str, LogFormat] = {"text": log_text, "json": log_json}
