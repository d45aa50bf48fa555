{"digest": "a628174f9f2acbf57cfda3570a41de928e3be53dc8461a57cb21ae0dbea30f28"}
