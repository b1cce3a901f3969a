"""An application that takes events by HTTP: PORT SECRET FOLDER. It writes down what it sees before it answers."""

import base64
import hashlib
import hmac
import http.server
import json
import os
import sys
import time

port, secret, folder = int(sys.argv[1]), sys.argv[2], sys.argv[3]
KEY = base64.b64decode(secret.removeprefix("whsec_"))


class Application(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        at = self.headers["webhook-timestamp"]
        content = b".".join([self.headers["webhook-id"].encode(), at.encode(), body])
        signature = "v1," + base64.b64encode(hmac.digest(KEY, content, hashlib.sha256)).decode()
        is_right = signature == self.headers["webhook-signature"] and abs(time.time() - int(at)) < 300
        event = json.loads(body)
        seen = [event["event_id"], event["aggregate_id"], event["aggregate_version"], self.path, is_right]
        with open(os.path.join(folder, "seen"), "a") as log:
            log.write(json.dumps(seen) + "\n")
        data = event["data"]
        is_fixed = os.path.exists(os.path.join(folder, "fixed"))
        # until somebody has fixed the application
        if data.get("crashes") and not is_fixed:
            os._exit(1)
        time.sleep(data.get("takes", 0))
        self.send_response(204 if is_fixed else data.get("answer", 204))
        self.send_header("Content-Length", "0")
        self.end_headers()
        if data.get("last_on_connection"):
            # closes without notice, once the next request has begun
            self.rfile.read(1)
            self.close_connection = True

    def log_message(self, *_):
        pass


http.server.ThreadingHTTPServer(("127.0.0.1", port), Application).serve_forever()
